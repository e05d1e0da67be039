//! Questions to the operator.

use anyhow::bail;

use swarm_manager::cli::output::eprint_text;

/// Asks until the answer is yes or no.
pub fn ask(question: &str) -> anyhow::Result<bool> {
    const ATTEMPTS_MAX: usize = 3;
    for _ in 0..ATTEMPTS_MAX {
        eprint_text(&format!("{question} [y/n]"));
        eprint!(" ");
        let Some(answer) = std::io::stdin().lines().next() else {
            eprintln!();
            break;
        };
        match answer?.trim().to_lowercase().as_str() {
            "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ => {}
        }
    }
    bail!("no answer, so nothing was changed; to proceed without questions, pass --yes")
}
