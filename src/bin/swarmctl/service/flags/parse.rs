//! Parsers for flag values.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};

use swarm_manager::api::types::*;
use swarm_manager::cli::units::parse_bytes;

/// Default mode of secret and config files.
const FILE_MODE: u32 = 0o444;

/// `KEY=VALUE` each; a key alone has an empty value.
pub fn pairs(texts: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut map = BTreeMap::new();
    for text in texts {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.is_empty() {
            bail!("{text:?} has no key: write KEY=VALUE");
        }
        map.insert(key.to_string(), value.to_string());
    }
    Ok(map)
}

/// `NAME=SOFT[:HARD]`.
pub fn ulimit(text: &str) -> anyhow::Result<container_spec::Ulimit> {
    let wrong = || format!("{text:?} is not a limit: write for example nofile=1024:2048");
    let (name, limits) = text.split_once('=').with_context(wrong)?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Ok(container_spec::Ulimit {
        name: name.to_string(),
        soft: soft.parse().with_context(wrong)?,
        hard: hard.parse().with_context(wrong)?,
    })
}

/// Parses `SOURCE:TARGET[:ro|rw]`. Unknown options are rejected: as part of the target, they would
/// make the task write outside the mount.
pub fn bind(text: &str) -> anyhow::Result<Mount> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, readonly) = match parts[..] {
        [source, target] | [source, target, "rw"] => (source, target, false),
        [source, target, "ro"] => (source, target, true),
        _ => bail!("invalid bind mount {text:?}: expected SOURCE:TARGET[:ro|rw]"),
    };
    Ok(Mount {
        r#type: mount::Type::Bind as i32,
        source: source.to_string(),
        target: target.to_string(),
        readonly,
        ..Default::default()
    })
}

/// `/PATH[:size=64m,mode=0700,ro|rw,exec|noexec]`.
pub fn tmpfs(text: &str) -> anyhow::Result<Mount> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    if !target.starts_with('/') {
        bail!("{target:?} is not an absolute path (in --tmpfs {text:?})");
    }
    let mut given = mount::TmpfsOptions::default();
    let mut readonly = false;
    let mut flags = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) => {
                given.size_bytes = parse_bytes(size).map_err(anyhow::Error::msg)?
            }
            Some(("mode", mode)) => {
                given.mode = u32::from_str_radix(mode, 8)
                    .with_context(|| format!("{mode:?} is not an octal mode, such as 0700"))?;
            }
            None if option == "ro" => readonly = true,
            None if option == "rw" => readonly = false,
            None if option == "exec" || option == "noexec" => flags.push(option.to_string()),
            _ => bail!(
                "unknown tmpfs option {option:?}: size=, mode=, ro, rw, exec and noexec are known"
            ),
        }
    }
    given.options = flags.join(",");
    Ok(Mount {
        r#type: mount::Type::Tmpfs as i32,
        target: target.to_string(),
        readonly,
        tmpfs_options: Some(given),
        ..Default::default()
    })
}

/// `NAME[:FILE]`; without a file the name is the file.
pub fn name_and_file(text: &str) -> (&str, &str) {
    text.split_once(':').unwrap_or((text, text))
}

/// A file inside the task, owned by root, readable by all.
pub fn file_target(name: &str) -> FileTarget {
    FileTarget {
        name: name.to_string(),
        uid: "0".to_string(),
        gid: "0".to_string(),
        mode: FILE_MODE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_options_are_parsed() {
        let mount = tmpfs("/run:size=64m,mode=0700,ro,noexec").unwrap();
        let options = mount.tmpfs_options.unwrap();
        assert_eq!(
            (options.size_bytes, options.mode, mount.readonly),
            (64 << 20, 0o700, true)
        );
        assert_eq!(options.options, "noexec");
        for wrong in ["run", "/run:size=big", "/run:mode=9", "/run:magic"] {
            assert!(tmpfs(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn bind_mounts_are_parsed() {
        for (text, readonly) in [("/a:/b", false), ("/a:/b:rw", false), ("/a:/b:ro", true)] {
            let mount = bind(text).unwrap();
            assert_eq!(
                (mount.source.as_str(), mount.target.as_str(), mount.readonly),
                ("/a", "/b", readonly),
                "{text}"
            );
        }
        for wrong in ["/a", "/a:/b:z", "/a:/b:ro:rw"] {
            assert!(bind(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn keys_and_values() {
        let map = pairs(&["a=1=2".to_string(), "b".to_string()]).unwrap();
        assert_eq!((map["a"].as_str(), map["b"].as_str()), ("1=2", ""));
        assert!(pairs(&["=x".to_string()]).is_err());
        let limit = ulimit("nofile=10:20").unwrap();
        assert_eq!((limit.soft, limit.hard), (10, 20));
    }
}
