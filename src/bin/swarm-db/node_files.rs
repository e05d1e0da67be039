//! Checks of the files outside `raft/` of a state directory that a manager needs in order to start.

use std::fs;

use anyhow::{Context as _, ensure};

use swarm_manager::agent::remotes;
use swarm_manager::api::time;
use swarm_manager::identity::pki::cert::Expiry;
use swarm_manager::identity::{KeyFile, NodeKey, RootCa, UnlockKey, tls};
use swarm_manager::node::daemon::check_settings;
use swarm_manager::storage::dir::remedy::shell_word;
use swarm_manager::storage::inspect::{Inspection, LogReport, Part};

/// Checks the certificate chain, the keys, the settings and the manager list, and that
/// the raft data belongs to the node in the certificate.
pub fn check(inspection: &Inspection, unlock_keys: &[UnlockKey]) -> anyhow::Result<()> {
    // A restored backup is started with --force-new-cluster, which accepts an expired certificate.
    check_with(
        inspection,
        unlock_keys,
        Expiry::ignore_if(inspection.is_backup()),
    )
}

/// Like [`check`], for a directory that becomes a backup, and so may have an expired certificate.
pub fn check_for_backup(inspection: &Inspection, unlock_keys: &[UnlockKey]) -> anyhow::Result<()> {
    check_with(inspection, unlock_keys, Expiry::Ignore)
}

fn check_with(
    inspection: &Inspection,
    unlock_keys: &[UnlockKey],
    expiry: Expiry,
) -> anyhow::Result<()> {
    let dir = inspection.dir();
    dir.check_links()?;

    let certificates = dir.certificates();
    let key_file = KeyFile::new(&certificates, NodeKey::read(dir, unlock_keys)?.kek);

    let renewal = format!(
        "`swarm-db renew-certs {}` replaces it",
        shell_word(&dir.path().to_string_lossy())
    );
    let error_context =
        |path: &std::path::Path| format!("cannot use {} ({renewal})", path.display());

    // Check the root, the key and the certificate in turn, so that an error names the right file.
    let root_path = tls::root_path(&certificates);
    let roots = fs::read(&root_path).with_context(|| error_context(&root_path))?;
    let root = RootCa::from_roots(&roots, time::system_now())
        .with_context(|| error_context(&root_path))?;

    let path = key_file.certificate_path();
    let cert_and_key = key_file.peek().with_context(|| error_context(&path))?;
    cert_and_key
        .key
        .validate()
        .with_context(|| error_context(&key_file.key_path()))?;

    let chain = root
        .verify_with(&cert_and_key.certificate_pem, time::system_now(), expiry)
        .with_context(|| error_context(&path))?;

    let subject = chain.leaf().node_subject()?;
    if let Part::Read(LogReport {
        member: Some(owner),
        ..
    }) = inspection.report().log
    {
        ensure!(
            owner.node_id == subject.node_id && owner.cluster_id == subject.organization,
            "the raft data belongs to node {} of cluster {}, the certificate to node {} of cluster \
             {}",
            owner.node_id,
            owner.cluster_id,
            subject.node_id,
            subject.organization
        );
    }

    let path = dir.state_json();
    remotes::load(&path)
        .with_context(|| format!("cannot use {} (it can be deleted)", path.display()))?;
    check_settings(dir)
}
