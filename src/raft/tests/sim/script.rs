//! Golden scripts in `scripts/`. Run with `UPDATE_GOLDENFILES=1` to record new output.
//!
//! A command in parentheses prints nothing. In `status` output, `writes` counts the applied writes
//! and `quarantined` the writes in the host's quarantined data. `m1'` is a new address of `m1`.
//! A command that could have no effect, such as `kill` for a host that is down, fails the script.
//!
//! | Command | Effect |
//! |---|---|
//! | `start` HOST... | Start without the flag |
//! | `force` HOST... | Start with `--force-new-cluster` |
//! | `recover` HOST... | Run `swarmctl cluster recover` |
//! | `rejoin` HOST... | Run `swarm-db rejoin`, and start |
//! | `reboot` HOST... | Restart with the flag if it was last given, as a systemd unit would |
//! | `interrupt_join` HOST... | Crash in the next join, after the admission |
//! | `via` HOST=HOST | Set the first host's `--join-addr` |
//! | `kill`, `cut_power` HOST... | Crash; a power cut also loses unsynced writes |
//! | `demote` HOST... | Request removal from the raft group |
//! | `change_address` HOST... | Restart at a new address |
//! | `partition`, `heal` HOST... | Move to, or back from, a separate network |
//! | `lag`, `catch_up` HOST... | Stop, or resume, delivering entries and snapshots to the host |
//! | `mark_diverged` HOST... | Tell the member that its state differs from a majority's |
//! | `fill_log`, `fill_store` HOST... | Fill the disk of the raft log, or of the store |
//! | `free` HOST... | Make space on a full disk |
//! | `corrupt` HOST... | Corrupt an applied entry |
//! | `save` HOST | Copy the disk |
//! | `roll_back` HOST | Kill the host and restore the saved copy |
//! | `write` HOST... | Write through the host's leader, run for 500 ms and print the outcome |
//! | `run` DURATION | Advance virtual time |
//! | `status` | Print the state of all hosts |

use std::error::Error;

use goldenscript::{Command, Context, Runner};

use super::cluster::{Cluster, HOSTS, SECOND, name};
use super::disk::{Crash, Data, Fault};

struct Script {
    cluster: Cluster,
    saved_disk: Data,
}

fn host_named(text: &str) -> Result<usize, String> {
    (0..HOSTS)
        .find(|host| name(*host) == text)
        .ok_or_else(|| format!("unknown host {text}"))
}

impl Script {
    /// Fails if a command would do nothing to `host`. The cluster tolerates that for the sake of
    /// random schedules, but a script would then not test what it says.
    fn check_has_effect(&self, command: &str, host: usize) -> Result<(), String> {
        let cluster = &self.cluster;
        let state = &cluster.hosts[host];
        let raft_id = state.disk.lock().data.raft_id;
        let has_disk_fault = state.disk.lock().fault.is_some();
        let epoch = Some(cluster.epoch(host));
        let has_leader = (0..HOSTS).any(|peer| cluster.leader_for(peer, epoch).is_some());

        let obstacle = match command {
            "kill" | "cut_power" if cluster.is_down(host) => "is down",
            "recover" | "mark_diverged" if cluster.handle(host).is_none() => "runs no member",
            "write" | "corrupt" | "save" | "roll_back" if raft_id == 0 => "has no raft data",
            "roll_back" if self.saved_disk.raft_id != raft_id => "has no saved disk",
            "demote" if !has_leader => "has no leader",
            "partition" if state.partition != 0 => "is partitioned already",
            "heal" if state.partition == 0 => "is not partitioned",
            "lag" if state.is_lagging => "lags already",
            "catch_up" if !state.is_lagging => "does not lag",
            "free" if !has_disk_fault => "has no full disk",
            _ => return Ok(()),
        };
        Err(format!("{} {obstacle}", name(host)))
    }

    /// Runs a command for one of the hosts that it names.
    fn perform(&mut self, command: &str, host: usize) -> Result<(), Box<dyn Error>> {
        self.check_has_effect(command, host)?;

        let cluster = &mut self.cluster;
        let disk = cluster.hosts[host].disk.clone();
        match command {
            "start" => cluster.start(host)?,
            "force" => cluster.force(host)?,
            "recover" => cluster.recover(host)?,
            "rejoin" => cluster.rejoin(host)?,
            "reboot" => cluster.reboot(host)?,
            "interrupt_join" => cluster.hosts[host].interrupt_join = true,
            "kill" => cluster.crash(host, Crash::ProcessExit),
            "cut_power" => cluster.crash(host, Crash::PowerLoss),
            "demote" => cluster.demote(host),
            "change_address" => cluster.change_address(host)?,
            "partition" => cluster.hosts[host].partition = 1,
            "heal" => cluster.hosts[host].partition = 0,
            "lag" => cluster.hosts[host].is_lagging = true,
            "catch_up" => cluster.hosts[host].is_lagging = false,
            "fill_log" => disk.lock().fault = Some(Fault::LogFull),
            "fill_store" => disk.lock().fault = Some(Fault::StoreFull),
            "free" => disk.lock().fault = None,
            "mark_diverged" => cluster.mark_diverged(host),
            "corrupt" => cluster.corrupt(host),
            "save" => self.saved_disk = disk.lock().data.clone(),
            "roll_back" => cluster.roll_back(host, self.saved_disk.clone()),
            "write" => {
                let leader = cluster.leader_for(host, Some(cluster.epoch(host)));
                let write = leader.and_then(|leader| cluster.write(leader));
                cluster.run(SECOND / 2)?;
                let outcome = match write {
                    Some(write) if cluster.is_acked(write) => "write acknowledged",
                    Some(_) => "write not acknowledged",
                    None => "write rejected",
                };
                cluster.log(host, outcome);
            }
            _ => return Err(format!("unknown command {command}").into()),
        }
        Ok(())
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let mut output = String::new();
        match command.name.as_str() {
            "status" => output = self.cluster.status(),
            "run" => {
                let duration = args.next_pos().ok_or("expected a duration")?;
                let millis = humantime::parse_duration(duration)?.as_millis() as u64;
                if !millis.is_multiple_of(1000 / SECOND) {
                    return Err(format!("{duration} is not a whole number of steps").into());
                }
                self.cluster.run(millis * SECOND / 1000)?;
            }
            "via" => {
                let (joiner, via) = args.next_key().ok_or("expected HOST=HOST")?;
                let joiner = host_named(joiner)?;
                self.cluster.hosts[joiner].join_via = Some(host_named(via)?);
            }
            verb => {
                let mut hosts = vec![args.next_pos().ok_or("expected a host")?];
                // There is only one saved disk.
                if !matches!(verb, "save" | "roll_back") {
                    hosts.extend(std::iter::from_fn(|| args.next_pos()));
                }
                for host in hosts {
                    self.perform(verb, host_named(host)?)?;
                }
            }
        }
        args.reject_next()?;

        output.extend(self.cluster.trace.drain(..).map(|(_, event)| event + "\n"));
        Ok(output)
    }
}

#[test]
fn mistakes_fail_a_script() {
    for (mistake, expected) in [
        ("stauts", "expected a host"),
        ("stop m1", "unknown command stop"),
        ("kill m11", "unknown host m11"),
        ("kill m2", "m2 is down"),
        ("kill m1 after=m2", "unexpected argument"),
        ("status m1", "unexpected argument"),
        ("run 1s 2s", "unexpected argument"),
        ("run 10ms", "not a whole number of steps"),
        ("via m1 m2", "expected HOST=HOST"),
        ("heal m1", "m1 is not partitioned"),
        ("roll_back m1", "m1 has no saved disk"),
    ] {
        let mut script = Script {
            cluster: Cluster::new(0, None),
            saved_disk: Data::default(),
        };
        let input = format!("start m1\n{mistake}\n---\nok\n");
        let error = goldenscript::generate(&mut script, &input).expect_err(mistake);
        assert!(error.to_string().contains(expected), "{mistake}: {error}");
    }
}

#[test]
fn golden_scripts() {
    crate::testutil::golden::for_each_script("src/raft/tests/sim/scripts", |path| {
        let mut script = Script {
            cluster: Cluster::new(0, None),
            saved_disk: Data::default(),
        };
        goldenscript::run(&mut script, path)
    });
}
