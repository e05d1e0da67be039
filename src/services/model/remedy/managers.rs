//! The remedies for problems of the raft group and of the managers' hosts.

use std::fmt;
use std::path::PathBuf;

use crate::api::admin::MissingDataRoot;
use crate::storage::dir::remedy::{Remedy as StorageRemedy, shell_word};

/// An instruction for the operator to repair a manager. In the texts, "there" means the host of the
/// manager that has the problem.
#[derive(Debug, Clone, PartialEq, Eq, strum_macros::Display)]
pub enum ManagerRemedy {
    #[strum(to_string = "if that lasts, compare `swarmctl cluster status` on all managers")]
    CompareStatuses,
    #[strum(to_string = "compare `swarmctl cluster status` here and on the manager at {addr}")]
    CompareStatusWith { addr: String },
    #[strum(
        to_string = "check the network and firewalls between the managers; `swarmctl cluster \
                     status` on each shows which others it reaches"
    )]
    CheckLink,
    #[strum(
        to_string = "relieve or replace a disk whose fsync takes seconds; otherwise look for \
                     restarts and lost links in `journalctl -u swarmd`"
    )]
    FindCauseOfElections,
    #[strum(to_string = "to tolerate longer stalls, raise `raft-tick` on all managers")]
    LengthenTick,
    #[strum(to_string = "wait and try again; if that lasts, read `journalctl -u swarmd` there")]
    AwaitStart,
    #[strum(to_string = "start the missing managers")]
    StartMissing,
    #[strum(to_string = "if they are lost for good, run `swarmctl cluster recover`")]
    Recover,
    #[strum(
        to_string = "if they are lost for good, run `swarmctl cluster recover` on the manager at \
                     {addr}, which makes its differing data that of the cluster; to lose the \
                     latest writes instead, stop that manager and recover another"
    )]
    RecoverDiverged { addr: String },
    #[strum(to_string = "start the other managers, including any that was recovered")]
    StartRecovered,
    #[strum(
        to_string = "to keep this data and lose the writes made there, stop the managers of that \
                     side for good and run `swarmctl cluster recover` here"
    )]
    RecoverFenced,
    #[strum(to_string = "{rejoin}")]
    Rejoin { rejoin: Rejoin },
    #[strum(to_string = "start that manager, and then, {rejoin}")]
    RejoinOnceStarted { rejoin: Rejoin },
    #[strum(to_string = "if that lasts, on the manager at {addr}, {rejoin}")]
    RejoinIfLasting { addr: String, rejoin: Rejoin },
    #[strum(to_string = "on one diverged manager at a time: {rejoin}")]
    RejoinDiverged { rejoin: Rejoin },
    #[strum(to_string = "`swarmctl cluster status` on the manager at {addr} shows how to rejoin")]
    RejoinPeer { addr: String },
    #[strum(to_string = "`swarmctl cluster status` there shows how to rejoin")]
    RejoinFormer,
    #[strum(
        to_string = "keep this side, because {reason}; `swarmctl cluster status` on the manager \
                     at {addr} shows how to rejoin"
    )]
    KeepThisSide { addr: String, reason: &'static str },
    #[strum(
        to_string = "keep the side at {addr}, because {reason}; to move the writes of this side \
                     to quarantine, on each of its managers: {rejoin}"
    )]
    KeepOtherSide {
        addr: String,
        reason: &'static str,
        rejoin: Rejoin,
    },
    #[strum(
        to_string = "that side has removed this node, so see `swarmctl cluster status` there; to \
                     move the writes of this side to quarantine, on each of its managers: \
                     {rejoin}"
    )]
    AskOtherSide { rejoin: Rejoin },
    #[strum(
        to_string = "turn off the host at {addr}; a copy of a manager cannot join, so add a newly \
                     installed host instead"
    )]
    TurnOffCopy { addr: String },
    #[strum(
        to_string = "keep {side}, because {reason}; turn off {host}, which cannot rejoin because \
                     the kept side has a manager with its node ID; keep its disk, which may have \
                     newer data"
    )]
    TurnOffSameNode {
        side: String,
        reason: &'static str,
        host: String,
    },
    #[strum(to_string = "run `systemctl start {unit}` there")]
    Start { unit: &'static str },
    #[strum(to_string = "run `systemctl start {unit}` there, then `{cli} unlock`")]
    StartAndUnlock {
        unit: &'static str,
        cli: &'static str,
    },
    #[strum(to_string = "run `systemctl start docker` there, or read `journalctl -u docker`")]
    StartEngine,
    #[strum(to_string = "`swarmctl unlock`")]
    Unlock,
    #[strum(to_string = "run `swarmctl unlock` on the manager at {addr}")]
    UnlockPeer { addr: String },
    #[strum(
        to_string = "on manager {manager}, free space for its state directory, for example with \
                     `docker image prune`"
    )]
    FreeSpace { manager: String },
    #[strum(
        to_string = "delete unused files on the disk of its state directory; `df -i` there shows \
                     the free inodes"
    )]
    FreeInodes,
    #[strum(
        to_string = "repair the manager at {addr}; `journalctl -u swarmd` there has the details"
    )]
    Repair { addr: String },
    #[strum(to_string = "start or repair the others, or add a manager")]
    AddVoters,
    #[strum(to_string = "see the leader's log and wait")]
    AwaitCatchUp,
    #[strum(
        to_string = "check its disk and its network; stop no other manager until \
                     `swarmctl cluster status` says that one may fail"
    )]
    CheckFollower,
    #[strum(
        to_string = "relieve or replace that disk; `docker stats` there shows which containers \
                     write much"
    )]
    RelieveDisk,
    #[strum(to_string = "start all managers with the same `--raft-tick`")]
    AlignTicks,
    #[strum(
        to_string = "back up each manager, compare them with `swarm-db diff`, and restore the \
                     correct one"
    )]
    CompareBackups,
    #[strum(to_string = "read `journalctl -u swarmd` there, then `systemctl restart swarmd`")]
    Restart,
    #[strum(to_string = "check its disk; `systemctl restart swarmd` there clears this warning")]
    CheckDisk,
    #[strum(to_string = "stop it and run `swarm-db verify` on its state directory")]
    Verify,
    #[strum(to_string = "remove that cause there; `journalctl -u swarmd` shows each new attempt")]
    RepairPairing,
    #[strum(to_string = "run `{command}` there")]
    RepairEngine { command: String },
    #[strum(to_string = "mount the disk of {path} on that host, and reboot it")]
    MountDataRoot { path: String },
    #[strum(
        to_string = "mount the disk of {path} on that host, change Docker's data-root from \
                     {current_path} back to that directory, and reboot"
    )]
    ResetDataRoot { path: String, current_path: String },
    #[strum(
        to_string = "only if that data is lost for good, run {commands} there; doctor then shows \
                     how to let each volume start empty"
    )]
    GiveUpDataRoot { commands: String },
    #[strum(
        to_string = "correct `advertise-addr` in its swarmd.toml or, on a sole manager, run `docker \
                     swarm init --force-new-cluster --advertise-addr ADDRESS`"
    )]
    ChangeAddress,
    #[strum(
        to_string = "keep restricted users from its Docker socket, and give them a \
                     `listen-docker-api` socket with a role; then remove the plugins"
    )]
    UseRoles,
    #[strum(
        to_string = "if one only reads from a manager, mount `/run/swarmd-view` read-only \
                     instead, and point it at `/run/swarmd-view/docker.sock`"
    )]
    UseViewSocket,
    #[strum(
        to_string = "compare `docker plugin ls` there and on the other managers, then install or \
                     enable {driver}"
    )]
    InstallPlugin { driver: String },
    #[strum(to_string = "check its backup directory, then run `swarmctl backup create` there")]
    BackUp,
    #[strum(to_string = "remove that cause, then run `swarmctl backup create` there")]
    RetryBackup,
    #[strum(to_string = "repair that directory, then run `swarmctl backup create` there")]
    RepairDirectory,
    #[strum(to_string = "free space for its backups, then run `swarmctl backup create` there")]
    FreeBackupSpace,
    #[strum(
        to_string = "set backup-dir and backup-interval in /etc/swarmd/swarmd.toml, then run \
                     `systemctl reload swarmd`"
    )]
    ScheduleBackups,
    #[strum(
        to_string = "in /etc/swarmd/swarmd.toml, set a backup-passphrase-file and a backup-command \
                     that copies $BACKUP to another host, then run `systemctl reload swarmd`; keep \
                     a copy of the passphrase elsewhere"
    )]
    CopyBackups,
    #[strum(
        to_string = "run `swarmctl backup create --dir {directory}` there; then move the old \
                     backups to a safe place, or give them up with `rm -r {paths}`"
    )]
    ReplaceBackups { directory: Quoted, paths: String },
    #[strum(to_string = "keep that key, or give up those backups with `rm -r {paths}` there")]
    KeepOldKey { paths: String },
    #[strum(
        to_string = "copy the backup settings in /etc/swarmd/swarmd.toml, and the files that they \
                     need, from manager {other}; then run `systemctl reload swarmd` there"
    )]
    CopyBackupSettings { other: String },
    #[strum(to_string = "repair the receiver, then run `swarmctl doctor --notify-test` there")]
    RepairReceiver,
    #[strum(
        to_string = "free that port, or change {setting} in /etc/swarmd/swarmd.toml there and run \
                     `systemctl reload swarmd`"
    )]
    FreeMonitoringPort { setting: String },
    #[strum(
        to_string = "run `chmod 600 /etc/swarmd/swarmd.toml`, copy their notify settings to that \
                     file and reload swarmd, then run `swarmctl doctor --notify-test` there"
    )]
    AddReceiver,
    #[strum(
        to_string = "without a leader, stop the manager and run `swarm-db renew-certs` on its \
                     state directory"
    )]
    RenewOffline,
    #[strum(to_string = "`swarmctl ca rotate`")]
    RotateRoot,
    #[strum(
        to_string = "if you have just changed the passphrase, run `swarmctl cluster rotate-kek` \
                     before any manager restarts; otherwise, in /etc/default/swarmd there, set \
                     SWARM_ROOT_CA_PASSPHRASE_FILE to a file with the cluster's passphrase, then \
                     run `systemctl reload swarmd`"
    )]
    SetRootPassphrase,
    #[strum(
        to_string = "return to Docker's managers or to a backup with a usable key, and rotate the \
                     root CA there"
    )]
    ReplaceRootKey,
    #[strum(
        to_string = "remove that cause; once this finding has ended, run `swarmctl backup create` \
                     and delete the earlier backups"
    )]
    AwaitErasure,
    #[strum(
        to_string = "start their nodes, or remove those that are lost for good; once this finding \
                     has ended, run `swarmctl backup create` and delete the earlier backups"
    )]
    AwaitPurgedTasks,
    #[strum(to_string = "finish the migration with `swarmctl migrate`")]
    FinishMigration,
    #[strum(to_string = "fix the others, then run `swarmctl doctor` again")]
    FixOthers,
}

impl ManagerRemedy {
    /// Returns the remedies for an Engine that lacks its data root, the harmless one first.
    pub(crate) fn for_data_root(missing: &MissingDataRoot) -> [ManagerRemedy; 2] {
        let MissingDataRoot {
            path,
            current_path,
            commands,
        } = missing.clone();
        let mount = if path == current_path {
            ManagerRemedy::MountDataRoot { path }
        } else {
            ManagerRemedy::ResetDataRoot { path, current_path }
        };

        let commands = format!("`{}`", commands.join("` and then `"));
        [mount, ManagerRemedy::GiveUpDataRoot { commands }]
    }
}

/// The steps by which a manager gives up its raft data and joins again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejoin {
    pub state_dir: PathBuf,
    pub is_systemd_unit: bool,
    /// The manager to join through, if the recorded peers will not do.
    pub addr: Option<String>,
}

impl fmt::Display for Rejoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let remedy = StorageRemedy::Rejoin(self.addr.as_deref());
        f.write_str(&remedy.advice_for(&self.state_dir, self.is_systemd_unit))
    }
}

/// An argument of a command. `Display` quotes it for a shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quoted(pub String);

impl fmt::Display for Quoted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&shell_word(&self.0))
    }
}
