//! `swarmctl token`: join tokens with an expiry and a use limit.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};

use crate::context::Context;
use crate::key_value;
use crate::resolve::Names;
use swarm_manager::api::admin::{
    CreateJoinTokenRequest, JoinToken, ListJoinTokensRequest, RevokeJoinTokenRequest,
};
use swarm_manager::api::time;
use swarm_manager::cli::output::{Format, Row, print_line, print_rows, print_text_or_message};

/// Maximum number of joined nodes shown per token.
const NODES_SHOWN: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum TokenRole {
    Worker,
    Manager,
}

#[derive(Subcommand)]
pub enum Command {
    /// Create a join token and print it; it cannot be shown again
    ///
    /// Use it like any other token: `docker swarm join --token TOKEN MANAGER`.
    #[command(after_help = "Examples:
  swarmctl token create --expires 1h --uses 20 --label zone=a
  swarmctl token create --role manager --expires 10m")]
    Create {
        /// Role of the nodes that join with it
        #[arg(long, value_enum, default_value = "worker")]
        role: TokenRole,
        /// How long the token is valid, at most 365d
        #[arg(long, default_value = "24h", value_parser = humantime::parse_duration)]
        expires: Duration,
        /// How many nodes may join with it; 0 for any number
        #[arg(long, default_value_t = 1)]
        uses: u32,
        /// Label for the nodes that join with it, as matched by node.labels.KEY (repeatable)
        #[arg(long, value_name = "KEY=VALUE")]
        label: Vec<String>,
    },
    /// List tokens and the nodes that used them; expired tokens are kept for a week
    #[command(after_help = "`swarmctl cluster tokens` shows the two permanent tokens.")]
    Ls,
    /// Revoke a token; nodes that joined with it are unaffected
    #[command(visible_alias = "rm")]
    Revoke {
        /// IDs, or the tokens themselves
        #[arg(required = true)]
        token: Vec<String>,
    },
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Create {
            role,
            expires,
            uses,
            label,
        } => {
            let request = CreateJoinTokenRequest {
                role: role.to_string(),
                lifetime_seconds: expires.as_secs(),
                uses_max: uses,
                labels: key_value::parse_all(&label)?,
            };
            let response = context.tokens.create_join_token(request).await?;
            let response = response.into_inner();
            let text = format!("{}\n", response.text);
            print_text_or_message(context.format, &text, &response)
        }
        Command::Ls => list(context).await,
        Command::Revoke { token: tokens } => {
            for token in tokens {
                let request = RevokeJoinTokenRequest { token };
                let response = context.tokens.revoke_join_token(request).await?;
                let token = response.into_inner().token.unwrap_or_default();
                print_line(&token.id)?;
            }
            Ok(())
        }
    }
}

async fn list(context: &mut Context) -> anyhow::Result<()> {
    let request = ListJoinTokensRequest {};
    let response = context.tokens.list_join_tokens(request).await?.into_inner();
    let names = match context.format {
        Format::Table if response.tokens.iter().any(|token| token.uses > 0) => {
            Names::load(context).await?
        }
        _ => Names::default(),
    };

    let tokens = response.tokens.iter();
    let rows: Vec<_> = tokens.map(|token| row(token, &names)).collect();
    print_rows(context.format, &rows)
}

#[derive(serde::Serialize)]
struct TokenRow {
    id: String,
    role: String,
    state: String,
    created: String,
    expires: String,
    uses: u32,
    /// 0 for no limit.
    uses_max: u32,
    labels: std::collections::BTreeMap<String, String>,
    /// The nodes that most recently joined with the token, oldest first.
    joined: Vec<String>,
}

impl Row for TokenRow {
    const COLUMNS: &'static [&'static str] =
        &["ID", "ROLE", "STATE", "EXPIRES", "USES", "LABELS", "JOINED"];
    fn cells(&self) -> Vec<String> {
        let labels = self.labels.iter();
        let labels: Vec<String> = labels
            .map(|(key, value)| format!("{key}={value}"))
            .collect();

        let newest = self.joined.iter().rev().take(NODES_SHOWN);
        let mut joined = newest.cloned().collect::<Vec<_>>().join(", ");
        let others = (self.uses as usize).saturating_sub(NODES_SHOWN);
        if others > 0 {
            joined.push_str(&format!(" and {others} more"));
        }

        vec![
            self.id.clone(),
            self.role.clone(),
            self.state.clone(),
            self.expires.clone(),
            match self.uses_max {
                0 => self.uses.to_string(),
                max => format!("{} of {max}", self.uses),
            },
            labels.join(", "),
            joined,
        ]
    }
}

fn row(token: &JoinToken, names: &Names) -> TokenRow {
    let time = time::rfc3339_secs;
    TokenRow {
        id: token.id.clone(),
        role: token.role.clone(),
        state: token.state.clone(),
        created: time(token.created_unix_seconds),
        expires: time(token.expires_unix_seconds),
        uses: token.uses,
        uses_max: token.uses_max,
        labels: token.labels.clone(),
        joined: token
            .joined
            .iter()
            .map(|node| names.node(&node.node_id))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarm_manager::api::admin::JoinedNode;

    #[test]
    fn row_shows_uses_and_the_newest_nodes() {
        let joined = |number: u32| JoinedNode {
            node_id: format!("n{number}"),
            joined_unix_seconds: 0,
        };
        let token = JoinToken {
            id: "t1".into(),
            role: "worker".into(),
            state: "usable".into(),
            expires_unix_seconds: 1_800_000_000,
            uses: 5,
            uses_max: 9,
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            joined: (1..=5).map(joined).collect(),
            ..Default::default()
        };
        let cells = row(&token, &Names::default()).cells();
        assert_eq!(
            cells[3..],
            [
                "2027-01-15T08:00:00Z",
                "5 of 9",
                "zone=a",
                "n5, n4, n3 and 2 more"
            ]
        );
    }
}
