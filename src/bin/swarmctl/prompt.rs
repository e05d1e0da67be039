//! Questions to the operator.

use anyhow::bail;

/// Asks until the answer is yes or no.
pub fn ask(question: &str) -> anyhow::Result<bool> {
    const ATTEMPTS_MAX: usize = 3;
    for _ in 0..ATTEMPTS_MAX {
        eprint!("{question} [y/n] ");
        let Some(answer) = std::io::stdin().lines().next() else {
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
