//! Golden scripts in `scripts/`. Run with `UPDATE_GOLDENFILES=1` to record new output.
//!
//! A command in parentheses prints nothing. In `status` output, `writes` counts the applied writes
//! and `quarantined` the writes in the host's quarantined data. `m1'` is a new address of `m1`.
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

use goldenscript::{Command, Runner};

use super::cluster::{Cluster, HOSTS, SECOND, name};
use super::disk::{Crash, Data, Fault};

struct Script {
    cluster: Cluster,
    saved_disk: Data,
}

fn host_named(text: &str) -> Result<usize, &'static str> {
    (0..HOSTS)
        .find(|host| name(*host) == text)
        .ok_or("unknown host")
}

impl Script {
    fn perform(&mut self, command: &str, argument: &str) -> Result<(), Box<dyn Error>> {
        let cluster = &mut self.cluster;
        if command == "run" {
            let millis = humantime::parse_duration(argument)?.as_millis() as u64;
            return Ok(cluster.run(millis * SECOND / 1000)?);
        }
        let host = host_named(argument)?;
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
    fn run(&mut self, command: &Command) -> Result<String, Box<dyn Error>> {
        if command.name == "status" {
            command.consume_args().reject_rest()?;
            return Ok(self.cluster.status());
        }
        if command.args.is_empty() {
            return Err("argument missing".into());
        }
        for argument in &command.args {
            if let ("via", Some(joiner)) = (&*command.name, &argument.key) {
                self.cluster.hosts[host_named(joiner)?].join_via =
                    Some(host_named(&argument.value)?);
                continue;
            }
            if let Some(key) = &argument.key {
                return Err(format!("invalid argument '{key}'").into());
            }
            self.perform(&command.name, &argument.value)?;
        }
        Ok(self
            .cluster
            .trace
            .drain(..)
            .map(|(_, event)| event + "\n")
            .collect())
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
