//! Checks of the contents of a backup's certificates, key and settings.
//!
//! The manifest only shows that these files are faithful copies. They may have been damaged before
//! they were copied, from a stopped node or by a manager before version 0.8. Dates are ignored,
//! because backups are kept for longer than certificates last.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, ensure};

use crate::agent::remotes::Remote;
use crate::identity::keys::key_file::key_matches_certificate;
use crate::identity::pki::cert::{Certificate, Expiry, Roots};
use crate::identity::{NodeKey, ParsedKeyFile};
use crate::node::daemon::settings::Settings;
use crate::storage::backup::{Backup, BackupError, BackupHeader, NodeFiles, paths};
use crate::storage::open::check_format_text;

/// Fails if a manager could not start with the backup's files. Without the unlocked `key`, the
/// private key is not checked.
pub fn check(backup: &Backup, key: Option<&NodeKey>) -> Result<(), BackupError> {
    let files = backup.read_node_files()?;
    match find_damage(&files, Some(&backup.header), key).first() {
        Some((path, error)) => Err(BackupError::corrupt(
            &backup.path,
            path,
            format!("{error:#}"),
        )),
        None => Ok(()),
    }
}

/// Returns whether `error`, which is from [`check`], only means that the backup lists no node
/// certificate. A salvage that cannot sign one makes such a backup.
pub fn lacks_only_certificate(backup: &Backup, error: &BackupError) -> bool {
    let is_listed = backup
        .manifest
        .files
        .iter()
        .any(|file| file.path == paths::CERTIFICATE);
    !is_listed && matches!(error, BackupError::Corrupt { file, .. } if file == paths::CERTIFICATE)
}

/// Returns the paths of the unusable files, each with the reason. The node certificate comes last.
pub(super) fn find_damage(
    files: &NodeFiles,
    header: Option<&BackupHeader>,
    key: Option<&NodeKey>,
) -> Vec<(&'static str, anyhow::Error)> {
    let format = check_format_text(content(files, paths::FORMAT).ok());
    let settings = check_json::<Settings>(files, paths::SETTINGS);
    let manager_list = check_json::<Vec<Remote>>(files, paths::MANAGER_LIST);
    let mut results = vec![
        (paths::FORMAT, format.map_err(|error| anyhow!("{error}"))),
        (paths::SETTINGS, settings),
        (paths::MANAGER_LIST, manager_list),
        (paths::KEY, check_key(files, key)),
    ];

    // The node certificate can be checked only against usable roots.
    match parse_roots(files) {
        Ok(roots) => {
            let certificate = check_certificate(files, &roots, header, key);
            results.push((paths::CERTIFICATE, certificate));
        }
        Err(error) => results.push((paths::ROOT, Err(error))),
    }

    results
        .into_iter()
        .filter_map(|(path, result)| Some((path, result.err()?)))
        .collect()
}

fn content<'a>(files: &'a NodeFiles, path: &str) -> anyhow::Result<&'a [u8]> {
    Ok(files.get(path).context("file is missing")?.as_slice())
}

/// Checks that an optional file holds a `T`.
fn check_json<T: serde::de::DeserializeOwned>(files: &NodeFiles, path: &str) -> anyhow::Result<()> {
    if let Some(text) = files.get(path) {
        serde_json::from_slice::<T>(text)?;
    }
    Ok(())
}

fn check_key(files: &NodeFiles, key: Option<&NodeKey>) -> anyhow::Result<()> {
    ParsedKeyFile::parse(content(files, paths::KEY)?).context("not a node key")?;
    ensure!(
        key.is_none_or(|key| key.private_key.is_some()),
        "invalid private key"
    );
    Ok(())
}

fn parse_roots(files: &NodeFiles) -> anyhow::Result<Roots> {
    let certificates = Certificate::parse_bundle(content(files, paths::ROOT)?)?;
    ensure!(!certificates.is_empty(), "not a certificate");
    for certificate in &certificates {
        certificate.check_ca_algorithms()?;
    }
    Ok(Roots::new(certificates)?)
}

/// Checks that the node certificate belongs to the key, the roots and the backup's node.
fn check_certificate(
    files: &NodeFiles,
    roots: &Roots,
    header: Option<&BackupHeader>,
    key: Option<&NodeKey>,
) -> anyhow::Result<()> {
    // Like a start, fall back on the certificate of an interrupted renewal.
    let mut pem = content(files, paths::CERTIFICATE)?;
    if let Some(private_key) = key.and_then(|key| key.private_key.as_ref())
        && !key_matches_certificate(pem, private_key)
    {
        pem = content(files, paths::PENDING_CERTIFICATE).unwrap_or_default();
        ensure!(
            key_matches_certificate(pem, private_key),
            "not a certificate for the node key"
        );
    }

    let bundle = Certificate::parse_bundle(pem)?;
    let issued_unix_s = bundle
        .iter()
        .map(|certificate| certificate.not_before)
        .fold(0, i64::max);
    let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(issued_unix_s.unsigned_abs());
    let chain = roots
        .verify_bundle(bundle, issued, Expiry::Ignore)
        .with_context(|| format!("does not match {}", paths::ROOT))?;

    let subject = chain.leaf().node_subject()?;
    if let Some(header) = header {
        ensure!(
            header.node_id == subject.node_id && header.cluster_id == subject.organization,
            "belongs to another node, {} of cluster {}",
            subject.node_id,
            subject.organization
        );
    }
    Ok(())
}
