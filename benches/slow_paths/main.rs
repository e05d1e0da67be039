//! The manager's CPU time for requests while tasks wait, or when the cluster is old or large.
//!
//! Each case runs on a new `swarmd` at a tenth of its size and at its full size, with simulated
//! nodes. With `--engine` (root), the cases that Docker has also run on the `dockerd` on `PATH`.
//! Other arguments select cases by name. `SWARM_TEST_SWARMD` selects another build.
//!
//! Goals: no more CPU time than Docker. Ten times the work costs at most 13 times as much, and a
//! request for one object at most twice as much in a cluster ten times the size. The removal of
//! nodes stays within 250 MB.

// The benchmark uses only a part of these modules of `swarm-bench`.
#[allow(dead_code, unused_imports)]
#[path = "../../src/bin/swarm-bench/cluster/mod.rs"]
mod cluster;
#[allow(dead_code)]
#[path = "../../src/bin/swarm-bench/requests.rs"]
mod requests;
#[allow(dead_code)]
#[path = "../../src/bin/swarm-bench/services.rs"]
mod services;
#[allow(dead_code)]
#[path = "../../src/bin/swarm-bench/timing.rs"]
mod timing;

mod cases;
mod subject;

use anyhow::{Context as _, Result};
use clap::Parser;

use cases::{Case, Growth};
use subject::{Cost, Subject};
use swarm_manager::cli::output::table;
use swarm_manager::spawn::raise_open_files_limit;

const COLUMNS: [&str; 8] = [
    "WORK", "A TENTH", "FULL", "GROWTH", "GOAL", "MEMORY", "WRITTEN", "DOCKER",
];

#[derive(Parser)]
struct Args {
    /// The cases to run [default: all]
    #[arg(value_enum)]
    cases: Vec<Case>,
    /// Also measure Docker's manager
    #[arg(long)]
    engine: bool,
    /// Passed by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

async fn measure(case: Case, size: usize, is_engine: bool) -> Result<Vec<Cost>> {
    let program = if is_engine { "Docker" } else { "swarmd" };
    eprintln!("{case:?} at {size} on {program}");
    let subject = Subject::start(is_engine).await?;
    let costs = case.run(&subject, size).await;
    costs.with_context(|| format!("cannot measure {case:?} on {program}"))
}

fn row(small: &Cost, full: &Cost, docker: Option<&Cost>, growth: Growth) -> Vec<String> {
    let milliseconds = |cost: &Cost| format!("{:.2} ms", cost.cpu.as_secs_f64() * 1e3);
    let goal = match growth {
        Growth::Constant => "2x",
        Growth::Linear => "13x",
    };
    vec![
        full.work.clone(),
        milliseconds(small),
        milliseconds(full),
        format!("{:.1}x", full.cpu.div_duration_f64(small.cpu)),
        goal.to_owned(),
        format!("{} MB", full.peak_rss_mb),
        format!("{} MB", full.written_bytes >> 20),
        docker.map(milliseconds).unwrap_or_default(),
    ]
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut args = Args::parse();
    Subject::cluster_args(args.engine).isolate_if_engine()?;
    raise_open_files_limit();
    if args.cases.is_empty() {
        args.cases = <Case as clap::ValueEnum>::value_variants().to_vec();
    }

    let mut rows = Vec::new();
    for case in args.cases {
        let small = measure(case, case.size() / 10, false).await?;
        let full = measure(case, case.size(), false).await?;
        let docker = if args.engine && case.runs_on_docker() {
            measure(case, case.size(), true).await?
        } else {
            Vec::new()
        };

        for (position, (small, full)) in small.iter().zip(&full).enumerate() {
            rows.push(row(small, full, docker.get(position), case.growth()));
        }
    }
    println!("{}", table(&COLUMNS, rows.into_iter()));
    Ok(())
}
