//! The order of imports that `ARCHITECTURE.md` describes.

use std::fs;
use std::path::Path;

use regex::Regex;

/// The modules of `services`. Each may import only those of earlier rows.
const ROWS: [&[&str]; 7] = [
    &["model"],
    &["members", "plugins"],
    &["leader", "server"],
    &["controllers"],
    &["bootstrap", "gossip"],
    &["rpc"],
    &["monitor"],
];

/// Returns whether the module `from` may import `to`. Both are paths below `services`.
fn may_import(from: &[&str], to: &[&str]) -> bool {
    let row = |name: &str| ROWS.iter().position(|row| row.contains(&name));
    match (from, to) {
        (["controllers", from, ..], ["controllers", to @ ..]) => to.first() == Some(from),
        ([from, ..], [to, ..]) => from == to || row(to) < row(from),
        _ => true,
    }
}

/// Checks the code of `module`, which is the file or directory `path`, without tests and comments.
fn check(path: &Path, module: &[&str], import: &Regex) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            let child = entry.unwrap().path();
            match child.file_stem().unwrap().to_str().unwrap() {
                "tests" | "testutil" => {}
                "mod" => check(&child, module, import),
                name => check(&child, &[module, &[name]].concat(), import),
            }
        }
        return;
    }
    let text = fs::read_to_string(path).unwrap();
    let code = text.lines().take_while(|line| *line != "mod tests {");
    let code = code.filter(|line| !line.trim_start().starts_with("//"));
    for found in code.flat_map(|line| import.captures_iter(line)) {
        let mut target = match found[1].matches("super").count() {
            0 => Vec::new(),
            levels => module[..module.len().saturating_sub(levels)].to_vec(),
        };
        target.extend(found[2].split("::"));
        assert!(may_import(module, &target), "{path:?} imports {target:?}");
    }
}

#[test]
fn modules_import_only_earlier_rows() {
    let import = Regex::new(r"(crate::services::|(?:super::)+)(\w+(?:::\w+)?)").unwrap();
    check(Path::new("src/services"), &[], &import);
}
