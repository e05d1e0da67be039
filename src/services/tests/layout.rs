//! The structure of the library that `ARCHITECTURE.md` describes, checked on its source text.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use regex::Regex;

/// The code of each file without tests and comments, by module path, such as `crate::api::ids`.
type Sources = BTreeMap<String, String>;

/// The files from which each file takes an item, by module path.
type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

fn sources() -> Sources {
    let mut sources = Sources::new();
    read(Path::new("src"), "crate", &mut sources);
    sources
}

fn read(path: &Path, module: &str, sources: &mut Sources) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            let child = entry.unwrap().path();
            match child.file_stem().unwrap().to_str().unwrap() {
                "tests" | "testutil" => {}
                "mod" | "lib" => read(&child, module, sources),
                name => read(&child, &format!("{module}::{name}"), sources),
            }
        }
    } else if path.extension().is_some_and(|it| it == "rs") {
        let text = fs::read_to_string(path).unwrap();
        let code = text.lines().take_while(|it| !it.ends_with("mod tests {"));
        let code = code.filter(|line| !line.trim_start().starts_with("//"));
        sources.insert(module.to_owned(), Vec::from_iter(code).join("\n"));
    }
}

/// Returns true if `path` is `module` or lies within it.
fn is_within(path: &str, module: &str) -> bool {
    let rest = path.strip_prefix(module);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Expands a tree such as `a::{b as c, d::{self, e}}` into `a::b`, `a::d` and `a::d::e`.
fn expand(tree: &str) -> Vec<String> {
    let (mut prefixes, mut paths) = (Vec::new(), Vec::new());
    for piece in tree.split_inclusive(['{', '}', ',']) {
        let words = piece.trim_end_matches(['{', '}', ',']);
        let path = words.split_whitespace().next().unwrap_or_default();
        if piece.ends_with('{') {
            prefixes.push(path);
        } else if !path.is_empty() {
            paths.push((prefixes.concat() + path).replace("::self", ""));
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Returns the absolute form of a path in `module`, or `None` if the path is not in the library.
fn absolute(sources: &Sources, module: &str, path: &str) -> Option<String> {
    match path.split_once("::").unwrap_or((path, "")) {
        ("crate", _) => Some(path.to_owned()),
        ("super", rest) => {
            let (parent, _) = module.rsplit_once("::")?;
            absolute(sources, parent, rest).or(Some(format!("{parent}::{rest}")))
        }
        (child, _) if sources.contains_key(&format!("{module}::{child}")) => {
            Some(format!("{module}::{path}"))
        }
        _ => None,
    }
}

/// Finds the imports of the library's files. A re-exported item counts for the file that defines it,
/// and for each file that passes it on.
fn imports(sources: &Sources) -> Imports<'_> {
    let pattern = r"(?-u)(pub(?:\([a-z]+\))? )?\buse (\w+::[\w\s:{},*]+);|\b[a-z_]+(?:::\w+)+";
    let pattern = Regex::new(pattern).unwrap();
    let (mut uses, mut aliases) = (Vec::new(), BTreeMap::new());
    for (module, code) in sources.iter().filter(|it| !is_within(it.0, "crate::bin")) {
        for found in pattern.captures_iter(code) {
            let Some(tree) = found.get(2) else {
                let path = absolute(sources, module, &found[0]);
                uses.push((module, path.unwrap_or(format!("{module}::{}", &found[0]))));
                continue;
            };
            let paths = expand(tree.as_str()).into_iter();
            for path in paths.filter_map(|path| absolute(sources, module, &path)) {
                let name = path.rsplit("::").next().unwrap();
                aliases.insert(format!("{module}::{name}"), path.clone());
                // Neither a re-export nor the import of a module uses an item.
                if found.get(1).is_none() && !sources.contains_key(&path) {
                    uses.push((module, path));
                }
            }
        }
    }
    let mut imports = Imports::new();
    for (module, path) in uses {
        let files = providing_files(sources, &aliases, &path);
        imports.entry(module).or_default().extend(files);
    }
    imports
}

/// Returns the file that defines the item at `path`, followed by those that re-export it.
fn providing_files<'a>(
    sources: &'a Sources,
    aliases: &BTreeMap<String, String>,
    path: &str,
) -> Vec<&'a str> {
    let mut prefix = path;
    loop {
        if let Some((module, _)) = sources.get_key_value(prefix) {
            return vec![module];
        }
        if let Some(target) = aliases.get(prefix).filter(|it| !is_within(it, prefix)) {
            let mut files = providing_files(sources, aliases, &path.replacen(prefix, target, 1));
            let (exporter, _) = prefix.rsplit_once("::").unwrap();
            files.extend(sources.get_key_value(exporter).map(|it| it.0.as_str()));
            return files;
        }
        prefix = prefix.rsplit_once("::").unwrap().0;
    }
}

/// Returns a cycle for each import that closes one. A file may use what an enclosing `mod.rs`
/// defines, because that holds the types which its directory shares.
fn cycles(imports: &Imports) -> Vec<String> {
    fn visit<'a>(
        imports: &Imports<'a>,
        trail: &[&'a str],
        file: &'a str,
        seen: &mut BTreeSet<&'a str>,
    ) -> Vec<String> {
        if let Some(start) = trail.iter().position(|it| *it == file) {
            return vec![trail[start..].join(" -> ")];
        }
        if !seen.insert(file) {
            return Vec::new();
        }
        let trail = [trail, &[file]].concat();
        let targets = imports.get(file).into_iter().flatten();
        let targets = targets.filter(|target| !is_within(file, target));
        Vec::from_iter(targets.flat_map(|target| visit(imports, &trail, target, seen)))
    }
    let mut seen = BTreeSet::new();
    Vec::from_iter(
        imports
            .keys()
            .flat_map(|file| visit(imports, &[], file, &mut seen)),
    )
}

/// The row of each module in the three tables under "Modules" in `ARCHITECTURE.md`.
struct Layers {
    library: BTreeMap<String, usize>,
    services: BTreeMap<String, usize>,
    model: BTreeMap<String, usize>,
}

impl Layers {
    fn read() -> Layers {
        let text = fs::read_to_string("ARCHITECTURE.md").unwrap();
        let tables = text.split("| Module | Responsibility |\n|---|---|\n");
        let mut tables = tables.skip(1).map(|table| {
            let mut rows = BTreeMap::new();
            let lines = table.lines().map_while(|line| line.strip_prefix('|'));
            for (row, line) in lines.enumerate() {
                let (names, _) = line.split_once('|').unwrap();
                for name in names.split(',') {
                    rows.insert(name.trim_matches([' ', '`']).to_owned(), row);
                }
            }
            rows
        });
        Layers {
            library: tables.next().expect("the table of the library"),
            services: tables.next().expect("the table of the services"),
            model: tables.next().expect("the table of the model"),
        }
    }

    /// Returns true if the module `from` may import `to`. Both are paths that begin with `crate`.
    fn allow(&self, from: &str, to: &str) -> bool {
        let [from, to] = [from, to].map(|path| Vec::from_iter(path.split("::").skip(1)));
        let (rows, from, to) = match (&from[..], &to[..]) {
            ([_, "controllers", from, ..], [_, "controllers", to @ ..]) => {
                return to.first() == Some(from);
            }
            ([_, "model", from, ..], [_, "model", to, ..]) => (&self.model, from, to),
            (["services", from, ..], ["services", to, ..]) => (&self.services, from, to),
            ([from, ..], [to, ..]) => (&self.library, from, to),
            _ => return true,
        };

        let row = |name: &str| match rows.get(name) {
            Some(row) => *row,
            None => panic!("add the module {name} to ARCHITECTURE.md"),
        };
        from == to || row(to) < row(from)
    }
}

#[test]
fn modules_import_only_earlier_rows() {
    let layers = Layers::read();
    let sources = sources();
    let is_test_module = |module: &str| {
        let (parent, name) = module.rsplit_once("::").unwrap_or_default();
        let declaration = format!("#[cfg(test)]\nmod {name};");
        sources
            .get(parent)
            .is_some_and(|code| code.contains(&declaration))
    };

    let mut violations = Vec::new();
    for (from, targets) in imports(&sources) {
        if is_test_module(from) {
            continue;
        }
        for to in targets.into_iter().filter(|to| !layers.allow(from, to)) {
            violations.push(format!("{from} imports {to}"));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn import_of_a_later_row_is_found() {
    let layers = Layers::read();
    for (earlier, later) in [
        ("crate::storage::log", "crate::raft"),
        ("crate::services::rpc", "crate::manager"),
        ("crate::services::model", "crate::services::rpc"),
        (
            "crate::services::model::wait",
            "crate::services::model::slot::start",
        ),
    ] {
        assert!(layers.allow(later, earlier), "{later} imports {earlier}");
        assert!(!layers.allow(earlier, later), "{earlier} imports {later}");
    }
}

#[test]
fn files_have_no_import_cycles() {
    let cycles = cycles(&imports(&sources()));
    assert!(cycles.is_empty(), "{cycles:#?}");
}

#[test]
fn cycle_through_a_reexport_is_found() {
    let files = [
        ("crate", "pub use b::Item;"),
        ("crate::a", "use crate::{Item as Other, Shared};"),
        ("crate::b", "use super::a::{self}; fn f() { a::g() }"),
    ];
    let sources = Sources::from(files.map(|(path, code)| (path.to_owned(), code.to_owned())));
    assert_eq!(cycles(&imports(&sources)), ["crate::a -> crate::b"]);
}

#[test]
fn cycle_with_the_reexporting_file_is_found() {
    let files = [
        ("crate", ""),
        ("crate::a", "use crate::b::Item;"),
        ("crate::b", "pub use c::Item; use crate::a::Other;"),
        ("crate::b::c", ""),
    ];
    let sources = Sources::from(files.map(|(path, code)| (path.to_owned(), code.to_owned())));
    assert_eq!(cycles(&imports(&sources)), ["crate::a -> crate::b"]);
}

/// Checks that `pattern` occurs only within the `owners`, which are paths below the crate.
fn assert_confined(pattern: &str, owners: &[&str]) {
    let pattern = Regex::new(pattern).unwrap();
    let is_owner = |module: &str| {
        owners
            .iter()
            .any(|it| is_within(module, &format!("crate::{it}")))
    };
    let mut sources = sources();
    sources.retain(|module, code| !is_owner(module) && pattern.is_match(code));
    assert!(sources.is_empty(), "{:?} match {pattern}", sources.keys());
}

#[test]
fn only_storage_and_client_code_name_resources() {
    // Other types have this name too, so match the ways in which the stored object is reached.
    let pattern = r"(?-u)(Table::|Object::|::<|types::(\{[\w\s,:]*)?)\bResource\b";
    let owners = [
        "storage",
        "api::list",
        "services::rpc::control::resource",
        "services::rpc::watch",
        "cli::output",
        "bin::swarm-db",
        "bin::swarmctl::events",
    ];
    assert_confined(pattern, &owners);
}

#[test]
fn only_the_schema_and_client_code_name_the_statuses_of_a_service() {
    let owners = [
        "services::model::workload",
        "services::model::rollout::status",
        "docker_api",
        "cli",
        "bin",
    ];
    assert_confined(r"(?-u)\b(update|job)_status\b", &owners);
}

#[test]
fn only_disposal_gives_up_the_state_of_a_node() {
    let pattern = r"(?-u)\b(erase_raft_data|erase_node|move_aside|quarantine::create)\b";
    assert_confined(pattern, &["storage::dir::quarantine", "node::disposal"]);
}

#[test]
fn only_the_classification_interprets_mounts_and_the_affinity_label() {
    let class = "services::model::volumes::class";
    let label = r"(?-u)(get|contains_key)\(&?AFFINITY_LABEL";
    // The others check the syntax of a label, or keep it in an update of the cluster.
    let owners = [class, "api", "bin", "services::rpc::control::cluster"];
    assert_confined(label, &owners);
    assert_confined(
        r#""(/etc/localtime|/var/lib/postgresql|rbind)"#,
        &[class, "node::daemon::volumes"],
    );
}

#[test]
fn raft_never_reads_the_time_of_day() {
    for (module, code) in sources() {
        if is_within(&module, "crate::raft") {
            for clock in ["SystemTime", "time::now", "Timestamp::now", "Clock"] {
                assert!(!code.contains(clock), "{module} uses {clock}");
            }
        }
    }
}
