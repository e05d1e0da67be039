//! The receivers of notifications.
//!
//! A webhook's URL is its credential, and a command may contain one. Neither appears in an error,
//! and the types have no `Debug`. What a receiver answers or prints may repeat it, and is dropped.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::{Client, Url, redirect};
use tokio::io::AsyncWriteExt as _;

use crate::api::time;
use crate::identity::tls::connect::is_untrusted;
use crate::runtime::blocking;
use crate::spawn::{self, ProcessGroup};

const UNTRUSTED: &str = "the receiver's certificate is not trusted; give it one for its name from a \
    CA that this host trusts or, if it is self-signed, use --notify-command with `curl --cacert`";

pub(super) trait Receiver: Send + Sync {
    /// Returns the flag that sets this receiver, which is its name in errors.
    fn flag(&self) -> &'static str;

    /// Delivers a JSON document. Dropping the future ends the attempt.
    fn send<'a>(&'a self, message: &'a str) -> BoxFuture<'a, anyhow::Result<()>>;
}

/// The error of a receiver that is up but does not take a message.
#[derive(Debug, thiserror::Error)]
#[error("the response has status {0}")]
pub(super) struct Rejection(pub(super) StatusCode);

/// The error of a receiver that asks for a pause before the next attempt.
#[derive(Debug, thiserror::Error)]
#[error("the response has status {status}")]
pub(super) struct RetryAfter {
    pub status: StatusCode,
    pub delay: Duration,
}

/// Parses the value of `Retry-After`, which is a number of seconds or a date. `now` is in Unix
/// seconds.
pub(super) fn parse_delay(text: &str, now: i64) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let end = DateTimeParser::new().parse_timestamp(text).ok()?;
    let seconds = u64::try_from(end.as_second().saturating_sub(now)).ok()?;
    Some(Duration::from_secs(seconds))
}

/// The validated values of `--notify-url` and `--notify-command`.
pub struct Receivers(pub(super) Vec<Box<dyn Receiver>>);

impl Receivers {
    pub fn parse(url: Option<&str>, command: Option<&str>) -> anyhow::Result<Receivers> {
        let mut receivers: Vec<Box<dyn Receiver>> = Vec::new();
        if let Some(url) = url {
            let webhook = Webhook::parse(url).context("invalid --notify-url")?;
            receivers.push(Box::new(webhook));
        }
        if let Some(script) = command {
            ensure!(!script.trim().is_empty(), "--notify-command is empty");
            receivers.push(Box::new(Script {
                text: script.to_owned(),
            }));
        }
        Ok(Receivers(receivers))
    }
}

struct Webhook(Url);

impl Webhook {
    /// Parses a URL. Refuses the mistakes that the URL parser would repair by guessing.
    fn parse(text: &str) -> anyhow::Result<Webhook> {
        let Some(("http" | "https", rest)) = text.split_once("://") else {
            bail!("it must begin with https:// or http://");
        };
        ensure!(!rest.starts_with('/'), "it has no host");
        ensure!(
            !rest.contains(|c: char| c.is_whitespace() || c.is_control() || c == '\\'),
            "it contains a space, a backslash or a control character"
        );

        let url = Url::parse(text)?;
        url.as_str().parse::<http::Uri>()?;
        Ok(Webhook(url))
    }

    async fn post(&self, message: &str) -> anyhow::Result<()> {
        // Fails only if a provider is already installed.
        let _ = crate::identity::tls::crypto_provider().install_default();

        // A redirect would drop the body, and pass on the URL as the referrer.
        let mut builder = Client::builder().redirect(redirect::Policy::none());
        if self.0.scheme() == "http" {
            // The host may have no root certificates.
            builder = builder.tls_certs_only([]);
        }
        // Building a client reads the system's root certificates from disk.
        let client = blocking(|| builder.user_agent("swarmd").build()).await?;

        let request = client
            .post(self.0.clone())
            .header(CONTENT_TYPE, "application/json")
            .body(message.to_owned());
        let response = match request.send().await.map_err(reqwest::Error::without_url) {
            Err(error) if is_untrusted(&error) => return Err(error).context(UNTRUSTED),
            result => result?,
        };

        // Most client errors would recur on a retry, so they get an error type of their own.
        let status = response.status();
        let asks_for_retry = matches!(
            status,
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS
        );
        if status.is_client_error() && !asks_for_retry {
            return Err(Rejection(status).into());
        }
        if status.is_success() {
            return Ok(());
        }

        let header = response.headers().get(RETRY_AFTER);
        match header.and_then(|value| parse_delay(value.to_str().ok()?, time::now().seconds)) {
            Some(delay) => Err(RetryAfter { status, delay }.into()),
            None => bail!("the response has status {status}"),
        }
    }
}

impl Receiver for Webhook {
    fn flag(&self) -> &'static str {
        "--notify-url"
    }

    fn send<'a>(&'a self, message: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        self.post(message).boxed()
    }
}

/// A shell command.
struct Script {
    text: String,
}

impl Script {
    async fn run(&self, message: &str) -> anyhow::Result<()> {
        let mut command = spawn::shell(&self.text);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut shell = ProcessGroup::spawn(command).await?;

        if let Some(mut input) = shell.0.stdin.take() {
            // A command need not read its input, so only its exit status counts.
            let _ = input.write_all(message.as_bytes()).await;
        }

        let status = shell.0.wait().await?;
        ensure!(status.success(), "{status}");
        Ok(())
    }
}

impl Receiver for Script {
    fn flag(&self) -> &'static str {
        "--notify-command"
    }

    fn send<'a>(&'a self, message: &'a str) -> BoxFuture<'a, anyhow::Result<()>> {
        self.run(message).boxed()
    }
}
