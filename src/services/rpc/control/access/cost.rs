//! Bounds on the work that one spec causes, on the managers and on the Engines that expand its
//! templates. They are checked before any other work is done with the spec.

use std::collections::{BTreeMap, HashMap};

use ipnet::Ipv6Net;
use prost::Message as _;

use super::fields::{self, KIB, NAME_BYTES, check_count};
use crate::api::admin::Scope;
use crate::api::template;
use crate::api::template::plain::{self, Reference};
use crate::api::types::*;
use crate::services::model::variables;
use crate::services::rpc::control::error::ControlResult;
use crate::storage::ReadTx;

/// Maximum size of a task's secrets and configs together, with their templates expanded.
const FILE_BYTES_MAX: usize = 8 * KIB * KIB;
/// Maximum size of an expanded log tag, which an Engine stores with every line.
const LOG_TAG_BYTES_MAX: usize = 4 * KIB;
/// The maximum of each log option whose value costs an Engine. It tries the name of every possible
/// file for each rotation and each reader, and holds the buffer in its own memory.
const LOG_OPTIONS_MAX: [(&str, usize); 2] =
    [("max-file", 1000), ("max-buffer-size", 64 * KIB * KIB)];
/// The shortest prefix of an IPv6 subnet, which no other network can then use.
const IPV6_PREFIX_MIN: u8 = 48;

/// A spec that the role `deploy` can send.
pub(crate) trait Spec: prost::Name + 'static {
    /// Maximum encoded size.
    const BYTES_MAX: usize;

    /// Checks the amounts that are given as text.
    fn check_amounts(&self) -> Result<(), String> {
        Ok(())
    }

    /// Checks that all templates are plain and have a small output.
    fn check_templates(&self) -> Result<(), String> {
        Ok(())
    }

    /// Checks the size of the stored objects that the spec refers to.
    fn check_references(&self, _scope: &Scope, _view: &ReadTx) -> ControlResult<()> {
        Ok(())
    }
}

/// Checks the bounds that depend on the spec alone.
pub(super) fn check<S: Spec>(spec: &S) -> Result<(), String> {
    fields::check_bounds(spec)?;
    let size = check_count(spec.encoded_len(), "bytes", S::BYTES_MAX);
    size.map_err(|excess| format!("a {} of {excess}", S::NAME))?;
    spec.check_amounts()?;
    spec.check_templates()
}

impl Spec for NetworkSpec {
    /// Every attached task holds a copy.
    const BYTES_MAX: usize = 2 * KIB;

    fn check_amounts(&self) -> Result<(), String> {
        let configs = self.ipam().configs.iter();
        let mut subnets = configs.filter_map(|config| config.subnet.parse::<Ipv6Net>().ok());
        match subnets.find(|subnet| subnet.prefix_len() < IPV6_PREFIX_MIN) {
            Some(subnet) => Err(format!(
                "the subnet {subnet}: the limit is a /{IPV6_PREFIX_MIN}"
            )),
            None => Ok(()),
        }
    }
}

impl Spec for SecretSpec {
    const BYTES_MAX: usize = 512 * KIB;

    fn check_templates(&self) -> Result<(), String> {
        check_data("SecretSpec.data", &self.data, self.templating.as_ref())
    }
}

impl Spec for ConfigSpec {
    const BYTES_MAX: usize = KIB * KIB;

    fn check_templates(&self) -> Result<(), String> {
        check_data("ConfigSpec.data", &self.data, self.templating.as_ref())
    }
}

impl Spec for ServiceSpec {
    const BYTES_MAX: usize = 128 * KIB;

    fn check_amounts(&self) -> Result<(), String> {
        for (key, max) in LOG_OPTIONS_MAX {
            if let Some(value) = self.task().log_driver().options.get(key)
                && !parse_amount(value).is_some_and(|amount| amount <= max as f64)
            {
                return Err(format!(
                    "the log option {key}={value:.64}: the limit is {max}"
                ));
            }
        }
        Ok(())
    }

    fn check_templates(&self) -> Result<(), String> {
        let sizes = Sizes::of(self);
        let mut bytes = 0;
        template::map_fields(&mut self.task().container().clone(), |field, text| {
            bytes += sizes.expanded(text);
            check_plain(field, text).map(|()| String::new())
        })?;
        check_count(bytes, "bytes of expanded templates", Self::BYTES_MAX)?;

        if let Some(tag) = self.task().log_driver().options.get("tag") {
            check_plain(&"the log tag", tag)?;
            check_count(
                sizes.expanded(tag),
                "bytes in an expanded log tag",
                LOG_TAG_BYTES_MAX,
            )?;
        }
        Ok(())
    }

    /// The data under an ID never changes, so this needs no transaction. An object's owner is
    /// checked first, because the size of another stack's secret must not show.
    fn check_references(&self, scope: &Scope, view: &ReadTx) -> ControlResult<()> {
        let mut total = 0;
        let mut add = |bytes: usize| {
            total += bytes;
            let unit = "bytes of secrets and configs in one task";
            check_count(total, unit, FILE_BYTES_MAX).map_err(|excess| scope.deny(excess))
        };

        // Count the stored data, and note its sizes, since templates can insert that data again.
        let mut sizes = Sizes::of(self);
        let mut templates = Vec::new();
        for reference in &self.task().container().secrets {
            let Some(secret) = view.get::<Secret>(&reference.secret_id)? else {
                continue;
            };
            let spec = secret.spec();
            scope.check_owner("secret", spec.annotations())?;
            add(spec.data.len())?;
            if let Some(secret_reference::Target::File(file)) = &reference.target {
                sizes.secrets.insert(&file.name, spec.data.len());
            }
            if spec.templating.is_some() {
                templates.push(spec.data.clone());
            }
        }

        for reference in &self.task().container().configs {
            let Some(config) = view.get::<Config>(&reference.config_id)? else {
                continue;
            };
            let spec = config.spec();
            scope.check_owner("config", spec.annotations())?;
            add(spec.data.len())?;
            if let Some(config_reference::Target::File(file)) = &reference.target {
                sizes.configs.insert(&file.name, spec.data.len());
            }
            if spec.templating.is_some() {
                templates.push(spec.data.clone());
            }
        }

        // Lookups in environment variables also make the spec that a node receives larger.
        let filled_bytes = self.encoded_len() + variables::added_bytes(view, self)?;
        let unit = "bytes in a service with its variables filled in";
        check_count(filled_bytes, unit, Self::BYTES_MAX).map_err(|excess| scope.deny(excess))?;

        // Templates come last, when the size of everything that they can look up is known.
        sizes.measure_env();
        for template in templates {
            add(sizes.inserted(&String::from_utf8_lossy(&template)))?;
        }
        Ok(())
    }
}

/// Parses a number with an optional binary unit, such as `4m` or `1.5 MiB`.
fn parse_amount(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text[number.len()..].chars().next().unwrap_or('b');
    let power = "bkmg".find(unit.to_ascii_lowercase())?;
    let number: f64 = number.trim_end().parse().ok()?;
    Some(number.abs() * (KIB as f64).powi(power as i32))
}

fn check_data(field: &str, data: &[u8], templating: Option<&Driver>) -> Result<(), String> {
    if templating.is_none() {
        return Ok(());
    }
    check_plain(&field, &String::from_utf8_lossy(data))
}

/// Fails if a template has an action other than a field or a lookup. The error is logged, so it
/// does not quote the template, which may be part of a secret.
fn check_plain(field: &dyn std::fmt::Display, text: &str) -> Result<(), String> {
    match plain::references(text).position(|reference| reference.is_none()) {
        None => Ok(()),
        Some(index) => Err(format!(
            "action {} of the template in {field}: only fields and lookups are allowed",
            index + 1
        )),
    }
}

/// The sizes of the values that the templates of a service can look up.
struct Sizes<'a> {
    spec: &'a ServiceSpec,
    env: HashMap<&'a str, usize>,
    /// The sizes by target file name, as in `configs`.
    secrets: HashMap<&'a str, usize>,
    configs: HashMap<&'a str, usize>,
}

impl<'a> Sizes<'a> {
    /// Returns the sizes of the labels and the environment.
    fn of(spec: &'a ServiceSpec) -> Sizes<'a> {
        let mut sizes = Sizes {
            spec,
            env: HashMap::new(),
            secrets: HashMap::new(),
            configs: HashMap::new(),
        };
        sizes.measure_env();
        sizes
    }

    /// Computes the sizes of the variables, with the secrets that are known so far.
    fn measure_env(&mut self) {
        // A variable must not be measured with the sizes from an earlier call.
        self.env.clear();
        let mut env = HashMap::new();
        let variables = self.spec.task().container().env.iter();
        for (name, value) in variables.filter_map(|variable| variable.split_once('=')) {
            *env.entry(name).or_default() += self.expanded(value);
        }
        self.env = env;
    }

    /// Returns an upper bound on the output of a plain template.
    fn expanded(&self, text: &str) -> usize {
        text.len() + self.inserted(text)
    }

    /// Returns an upper bound on the output of the plain actions in `text`.
    fn inserted(&self, text: &str) -> usize {
        let label = |labels: &BTreeMap<String, String>, key: &str| labels.get(key).map(String::len);
        let sizes = plain::references(text)
            .flatten()
            .map(|reference| match reference {
                Reference::Constant | Reference::Field | Reference::NodeLookup => None,
                Reference::ServiceLabel(key) => label(&self.spec.annotations().labels, key),
                Reference::ContainerLabel(key) => label(&self.spec.task().container().labels, key),
                Reference::Env(name) => self.env.get(name).copied(),
                Reference::Secret(target) => self.secrets.get(target).copied(),
                Reference::Config(target) => self.configs.get(target).copied(),
            });
        // The minimum also limits the number of actions, each of which an Engine must parse.
        sizes
            .map(|bytes| bytes.unwrap_or_default().max(NAME_BYTES))
            .sum()
    }
}
