//! The table of results, which has one row for each step and system.

use std::time::Duration;

use super::meter::Cost;
use crate::timing::percentiles;
use swarm_manager::cells;
use swarm_manager::cli::output::Row;

/// The runs of all steps, in the order of their first runs.
#[derive(Default)]
pub struct Report {
    series: Vec<Series>,
}

struct Series {
    step: String,
    system: &'static str,
    runs: Vec<Cost>,
}

impl Report {
    /// Keeps a run for the final table and prints it as progress.
    pub fn add(&mut self, step: String, system: &'static str, cost: Cost) {
        let run = Series {
            step,
            system,
            runs: vec![cost],
        };
        eprintln!("{}", run.summary().cells().join("  "));

        let is_same = |series: &Series| series.step == run.step && series.system == system;
        if let Some(series) = self.series.iter_mut().find(|series| is_same(series)) {
            series.runs.push(cost);
            return;
        }

        // The systems are to be compared, so the rows of one step stay together.
        let last_of_step = self.series.iter().rposition(|other| other.step == run.step);
        let position = last_of_step.map_or(self.series.len(), |position| position + 1);
        self.series.insert(position, run);
    }

    pub fn rows(&self) -> Vec<Summary> {
        self.series.iter().map(Series::summary).collect()
    }
}

impl Series {
    fn summary(&self) -> Summary {
        let times = self.runs.iter().map(|run| run.time).collect();
        let [fastest, time, slowest] = percentiles(times, [0, 50, 100]);
        let disturbances = || self.runs.iter().filter_map(|run| run.disturbance);
        let slowest_write = disturbances().map(|run| run.slowest_write).max();

        Summary {
            step: self.step.clone(),
            system: self.system,
            seconds: time.as_secs_f64(),
            seconds_range: [fastest, slowest].map(|time| time.as_secs_f64()),
            cpu_seconds: self.median(|run| run.cpu).as_secs_f64(),
            written_mb: self.median(|run| run.written_bytes) / 1_000_000,
            peak_rss_mb: self.median(|run| run.peak_rss_mb),
            slowest_write_ms: slowest_write.as_ref().map(Duration::as_millis),
            elections: disturbances().map(|run| run.elections).reduce(|a, b| a + b),
        }
    }

    fn median<T: Copy + Default + Ord>(&self, figure: fn(&Cost) -> T) -> T {
        let [median] = percentiles(self.runs.iter().map(figure).collect(), [50]);
        median
    }
}

/// The medians of a step's runs. The slowest write and the elections are those of all runs.
#[derive(serde::Serialize)]
pub struct Summary {
    step: String,
    system: &'static str,
    seconds: f64,
    seconds_range: [f64; 2],
    cpu_seconds: f64,
    written_mb: u64,
    peak_rss_mb: u64,
    slowest_write_ms: Option<u128>,
    elections: Option<u64>,
}

impl Row for Summary {
    const COLUMNS: &'static [&'static str] = &[
        "STEP",
        "SYSTEM",
        "TIME",
        "CPU",
        "WRITTEN",
        "PEAK MEMORY",
        "SLOWEST WRITE",
        "ELECTIONS",
    ];

    fn cells(&self) -> Vec<String> {
        let [fastest, slowest] = self.seconds_range;
        let slowest_write = self.slowest_write_ms.map(|ms| format!("{ms} ms"));
        let elections = self.elections.map(|count| count.to_string());
        cells![
            self.step,
            self.system,
            format!("{:.2} s ({fastest:.2}-{slowest:.2})", self.seconds),
            format!("{:.2} s", self.cpu_seconds),
            format!("{} MB", self.written_mb),
            format!("{} MB", self.peak_rss_mb),
            slowest_write.as_deref().unwrap_or("-"),
            elections.as_deref().unwrap_or("-"),
        ]
    }
}
