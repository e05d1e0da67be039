//! Output of `ls`, `ps` and `inspect`: filters, templates and Docker's JSON.

use anyhow::ensure;
use serde_json::{Value, json};

use crate::context::Context;
use crate::key_value;
use swarm_manager::api::template::render;
use swarm_manager::api::types::PortConfig;
use swarm_manager::cli::output::{
    Row, custom_table, message_json, print_data, print_json, print_rows, print_verbatim, sanitize,
};
use swarm_manager::docker_api::ToJson;

/// A row of a list that takes [`ListArgs`].
pub trait ListRow: Row {
    /// Filter keys besides `id` and `name`, each with the serialized field that it tests.
    const FILTERS: &'static [(&'static str, &'static str)];

    fn id(&self) -> &str;

    /// Adjusts the fields of `--format` templates. By default there is one field per column.
    fn extend_fields(&self, _fields: &mut Value) {}
}

#[derive(clap::Args)]
pub struct ListArgs {
    /// Show only matching entries, such as name=web or label=tier=front
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
    pub filter: Vec<(String, String)>,
    /// Print only IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Do not shorten IDs and image references
    #[arg(long)]
    no_trunc: bool,
}

impl ListArgs {
    /// Returns an ID as tables show it.
    pub fn short_id(&self, id: &str) -> String {
        if self.no_trunc {
            id.to_owned()
        } else {
            format!("{id:.12}")
        }
    }

    /// Returns an image reference as tables show it.
    pub fn short_image(&self, image: &str) -> String {
        match image.split_once('@') {
            Some((name, _digest)) if !self.no_trunc => name.to_owned(),
            _ => image.to_owned(),
        }
    }

    /// Prints the rows that pass the filters.
    pub fn print<R: ListRow>(&self, context: &Context, mut rows: Vec<R>) -> anyhow::Result<()> {
        let supported = [&[("id", "id"), ("name", "name")], R::FILTERS].concat();
        let keys: Vec<_> = supported.iter().map(|(key, _)| *key).collect();
        for (key, _) in &self.filter {
            ensure!(
                keys.contains(&key.as_str()),
                "invalid filter {key:?}: expected one of {}",
                keys.join(", ")
            );
        }

        for (key, field) in supported {
            let filters = self.filter.iter().filter(|(name, _)| name == key);
            let values: Vec<_> = filters.map(|(_, value)| value.as_str()).collect();
            rows.retain(|row| {
                values.is_empty() || matches_filter(key, &json!(row)[field], &values)
            });
        }

        if self.quiet {
            let ids: String = rows.iter().flat_map(|row| [row.id(), "\n"]).collect();
            print_data(&ids)
        } else if let Some(template) = &context.template {
            print_data(&render_rows(template, &rows)?)
        } else {
            print_rows(context.format, &rows)
        }
    }
}

/// Tests a field against the values of one filter key. A label map must match all values. A string
/// must match at least one: IDs and names by prefix, others ignoring case and with `-` for a space.
fn matches_filter(key: &str, field: &Value, values: &[&str]) -> bool {
    let Value::String(actual) = field else {
        return values.iter().all(|label| match label.split_once('=') {
            Some((name, value)) => field[name] == value,
            None => !field[label].is_null(),
        });
    };
    values.iter().any(|value| match key {
        "id" | "name" => actual.starts_with(value),
        _ => actual.replace(' ', "-").eq_ignore_ascii_case(value),
    })
}

/// Expands a template per row. The prefix `table` adds a header and aligns the columns at tabs.
fn render_rows<R: ListRow>(template: &str, rows: &[R]) -> anyhow::Result<String> {
    let template = template.replace(r"\t", "\t").replace(r"\n", "\n");
    let table_template = template.strip_prefix("table ");

    // The field names of Docker's templates: the column `DESIRED STATE` is `.DesiredState`.
    let names = R::COLUMNS.iter().map(|title| match *title {
        "ID" | "NETWORK ID" => "ID".to_owned(),
        "CREATED" | "UPDATED" => capitalize(title) + "At",
        _ => title.split(' ').map(capitalize).collect(),
    });

    let mut text = String::new();
    for row in rows {
        let cells = row.cells().into_iter().map(|cell| sanitize(&cell));
        let mut fields = names.clone().zip(cells).collect();
        row.extend_fields(&mut fields);
        let line = render(table_template.unwrap_or(&template), &fields)?;
        ensure!(
            !line.contains("<no value>"),
            "unknown field in --format: expected one of {}",
            names.collect::<Vec<_>>().join(", ")
        );
        text += &(line + "\n");
    }

    // The header is the same template, expanded with the column titles.
    let Some(table_template) = table_template else {
        return Ok(text);
    };
    let header = render(
        table_template,
        &names.zip(R::COLUMNS.iter().copied()).collect(),
    )?;
    let cells = text
        .lines()
        .map(|line| line.split('\t').map(String::from).collect());
    Ok(custom_table(&header.split('\t').collect::<Vec<_>>(), cells))
}

#[derive(clap::Args)]
pub struct InspectArgs {
    #[arg(required = true, value_name = "NAME|ID")]
    pub references: Vec<String>,
    /// Same as --format
    #[arg(short = 'f', value_name = "FORMAT")]
    template: Option<String>,
    /// Print text instead of JSON
    #[arg(long, conflicts_with = "template")]
    pub pretty: bool,
    /// Print each object as it is stored, with the fields that Docker's API omits
    #[arg(long)]
    raw: bool,
}

impl InspectArgs {
    /// Returns `api_object` as Docker's API shows it. With `--raw`, returns the JSON of `stored`
    /// instead.
    pub fn document(
        &self,
        stored: &impl prost::Name,
        api_object: &impl ToJson,
    ) -> anyhow::Result<Value> {
        if self.raw {
            message_json(stored)
        } else {
            Ok(serde_json::from_slice(&api_object.to_json())?)
        }
    }

    /// Prints the documents, by default as one JSON array.
    pub fn print(&self, context: &Context, documents: &[Value]) -> anyhow::Result<()> {
        let template = self.template.as_ref().filter(|format| *format != "json");
        for document in documents {
            match template.or(context.template.as_ref()) {
                Some(template) => print_verbatim(&(render(template, document)? + "\n"))?,
                None if self.pretty => print_data(&(serde_saphyr::to_string(document)? + "\n"))?,
                None if self.raw => print_json(document)?,
                None => return print_json(&documents),
            }
        }
        Ok(())
    }
}

/// Converts `READY` to `Ready`.
pub fn capitalize(word: &str) -> String {
    let (first, rest) = word.split_at_checked(1).unwrap_or((word, ""));
    first.to_uppercase() + &rest.to_lowercase()
}

/// Formats published ports, such as `*:8080->80/tcp`.
pub fn ports<'a>(ports: impl Iterator<Item = &'a PortConfig>) -> String {
    let texts = ports.map(|port| {
        let protocol = port.protocol().as_str_name().to_lowercase();
        format!("*:{}->{}/{protocol}", port.published_port, port.target_port)
    });
    texts.collect::<Vec<_>>().join(", ")
}
