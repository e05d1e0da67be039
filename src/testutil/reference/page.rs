//! The pages in `docs/reference`. Each has a written introduction, and a test generates the rest.

/// The line that ends the introduction.
const MARKER: &str = "<!-- The rest is generated from the code: run `make reference`. -->\n";

/// Asserts that the page `name` ends with `generated`. With `UPDATE_GOLDENFILES`, rewrites it.
pub(crate) fn check(name: &str, generated: &str) {
    let path = format!("docs/reference/{name}.md");
    let found = std::fs::read_to_string(&path).expect(&path);
    let (introduction, _) = found.split_once(MARKER).expect("the page has no marker");
    let expected = format!("{introduction}{MARKER}\n{}\n", generated.trim_end());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, expected).expect(&path);
    } else if found != expected {
        let diff = similar::TextDiff::from_lines(&found, &expected);
        let diff = diff.unified_diff().context_radius(0).to_string();
        panic!("{path} is out of date; run `make reference`\n{diff}");
    }
}

/// Formats a table, followed by an empty line.
pub(crate) fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n{}|\n", header.join(" | "), "|---".repeat(N));
    for row in rows {
        let cells = row.map(|cell| {
            let line = Vec::from_iter(cell.split_whitespace()).join(" ");
            line.trim_end_matches('.').replace('|', "\\|")
        });
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text + "\n"
}

/// Formats each item as code, and separates them with commas.
pub(crate) fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    Vec::from_iter(items.into_iter().map(|item| format!("`{item}`"))).join(", ")
}
