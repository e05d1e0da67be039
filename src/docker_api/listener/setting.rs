//! The value of `--listen-docker-api`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};

use super::tls::TlsFiles;
use crate::api::admin::Scope;
use crate::api::validate;

/// A listener of the Docker API, written `ADDRESS[,KEY=VALUE]...`; see `docs/access.md`.
#[derive(Clone, Debug, PartialEq)]
pub struct ListenerSetting {
    pub address: ListenAddress,
    /// The limits of the roles `view` and `deploy`. `None` is the role `admin`.
    pub scope: Option<Scope>,
    /// The name or number of the group that may use a Unix socket.
    pub group: Option<String>,
}

/// The place where a listener accepts connections.
#[derive(Clone, Debug, PartialEq)]
pub enum ListenAddress {
    Unix(PathBuf),
    /// `HOST:PORT`, served with TLS to clients that have a certificate.
    Tcp(String, TlsFiles),
}

impl ListenAddress {
    /// Returns the path of a Unix socket.
    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            ListenAddress::Unix(path) => Some(path),
            ListenAddress::Tcp(..) => None,
        }
    }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Unix(path) => write!(f, "{}", path.display()),
            ListenAddress::Tcp(address, _) => write!(f, "tcp://{address}"),
        }
    }
}

impl From<PathBuf> for ListenerSetting {
    fn from(path: PathBuf) -> ListenerSetting {
        ListenerSetting {
            address: ListenAddress::Unix(path),
            scope: None,
            group: None,
        }
    }
}

impl FromStr for ListenerSetting {
    type Err = anyhow::Error;

    /// Parses a setting without reading any file. Fails on an option that would have no effect.
    fn from_str(text: &str) -> anyhow::Result<ListenerSetting> {
        let mut parts = text.split(',');
        let address = parts.next().unwrap_or_default();
        let mut options = Options::default();
        for part in parts {
            let pair = part.split_once('=').filter(|(_, value)| !value.is_empty());
            let (key, value) = pair.with_context(|| format!("{part:?} is not KEY=VALUE"))?;
            options.0.entry(key).or_default().push(value.to_owned());
        }

        let (address, group) = match address.split_once("://").unwrap_or(("unix", address)) {
            ("unix", path) if !path.is_empty() => {
                (ListenAddress::Unix(path.into()), options.take_one("group")?)
            }
            ("tcp", address) => (tcp_address(address, &mut options)?, None),
            _ => bail!("the address must be a path or tcp://HOST:PORT"),
        };
        let scope = scope(&mut options)?;

        // Each step above has taken its options out, so any that is left does not apply.
        if let Some(key) = options.0.keys().next() {
            bail!(
                "unexpected option {key:?}: every listener takes role; role=deploy takes stack and \
                 network; a path takes group; tcp:// takes cacert, cert and key"
            );
        }
        Ok(ListenerSetting {
            address,
            scope,
            group,
        })
    }
}

/// The values of the options that have not been interpreted yet.
#[derive(Default)]
struct Options<'a>(BTreeMap<&'a str, Vec<String>>);

impl Options<'_> {
    fn take_one(&mut self, key: &str) -> anyhow::Result<Option<String>> {
        let mut values = self.0.remove(key).unwrap_or_default();
        ensure!(values.len() <= 1, "{key} is given more than once");
        Ok(values.pop())
    }

    fn take_names(&mut self, key: &str) -> anyhow::Result<Vec<String>> {
        let names = self.0.remove(key).unwrap_or_default();
        for name in &names {
            if let Err(error) = validate::dns_name(name) {
                bail!("invalid {key} {name:?}: {error}");
            }
        }
        Ok(names)
    }
}

fn tcp_address(address: &str, options: &mut Options) -> anyhow::Result<ListenAddress> {
    let parts = address.rsplit_once(':');
    let parts = parts.filter(|(_, port)| port.parse::<u16>().is_ok());
    let (host, port) = parts.context("the address needs a port, as in tcp://0.0.0.0:2376")?;
    // As for an Engine.
    let host = if host.is_empty() { "127.0.0.1" } else { host };
    let mut file = |key: &str| {
        let path = options.take_one(key)?.map(PathBuf::from);
        path.with_context(|| format!("tcp:// needs {key}=FILE: TCP is served only with TLS"))
    };
    let files = TlsFiles {
        cacert: file("cacert")?,
        cert: file("cert")?,
        key: file("key")?,
    };
    Ok(ListenAddress::Tcp(format!("{host}:{port}"), files))
}

fn scope(options: &mut Options) -> anyhow::Result<Option<Scope>> {
    match options.take_one("role")?.as_deref() {
        None | Some("admin") => Ok(None),
        Some("view") => Ok(Some(Scope::default())),
        Some("deploy") => {
            let stacks = options.take_names("stack")?;
            ensure!(!stacks.is_empty(), "role=deploy needs stack=NAME");
            let networks = options.take_names("network")?;
            Ok(Some(Scope { stacks, networks }))
        }
        Some(other) => bail!("unknown role {other:?}: use admin, deploy or view"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_set_the_role() {
        let parse = |text: &str| text.parse::<ListenerSetting>().unwrap();
        assert_eq!(parse("/a.sock"), parse("unix:///a.sock,role=admin"));
        assert_eq!(parse("/a.sock").scope, None);
        assert_eq!(parse("/a.sock,role=view").scope, Some(Scope::default()));

        let deploy = parse("/a.sock,stack=a,role=deploy,network=n,stack=b,group=ci");
        assert_eq!(deploy.group.unwrap(), "ci");
        let Scope { stacks, networks } = deploy.scope.unwrap();
        assert_eq!([stacks.join(" "), networks.join(" ")], ["a b", "n"]);

        let tls = parse("tcp://:2376,cacert=a,cert=b,key=c");
        assert_eq!(tls.address.to_string(), "tcp://127.0.0.1:2376");
    }

    #[test]
    fn mistakes_are_errors() {
        for (text, expected) in [
            ("", "must be a path"),
            ("fd://", "must be a path"),
            ("/a,view", "not KEY=VALUE"),
            ("/a,role=", "not KEY=VALUE"),
            ("/a,role=root", "unknown role"),
            ("/a,role=view,role=admin", "more than once"),
            ("/a,role=deploy", "needs stack=NAME"),
            ("/a,role=deploy,stack=*", "invalid stack"),
            // Each of these would otherwise grant more than it seems to.
            ("/a,stack=app", r#"unexpected option "stack""#),
            ("/a,rol=view", r#"unexpected option "rol""#),
            ("/a,cacert=a", r#"unexpected option "cacert""#),
            ("tcp://:1,cacert=a,cert=b,key=c,group=ci", "unexpected"),
            ("tcp://:2375", "only with TLS"),
            ("tcp://:2376,cert=b,key=c", "needs cacert"),
            ("tcp://host,cacert=a,cert=b,key=c", "needs a port"),
        ] {
            let error = text.parse::<ListenerSetting>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
