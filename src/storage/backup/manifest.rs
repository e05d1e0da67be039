//! The `BACKUP` file, which describes a backup and lists its checksums.
//!
//! It has a format line, a line with the SHA-256 of the rest, and a JSON document. In a *sealed*
//! (passphrase-encrypted) backup, only the [`BackupHeader`] and the encryption parameters are
//! plaintext; the [`Manifest`] is encrypted, and its authentication tag also covers those parts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::Path;

use data_encoding::{BASE64, HEXLOWER};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::cipher::{ChunkPosition, Cipher, CipherParams, Passphrase};
use super::error::BackupError;
use super::name::BackupName;
use crate::storage::dir::state_dir::BACKUP_FILE;
use crate::storage::external::file::ExternalFile;
use crate::storage::membership::GroupMember;

/// The backup format version. Increment it for changes that older versions cannot read.
pub(crate) const FORMAT_VERSION: u32 = 1;
const FORMAT_PREFIX: &str = "swarm-manager backup, format ";
const SHA256_PREFIX: &str = "sha256 ";
/// Maximum size of `BACKUP`, ample for 100,000 files.
const BYTES_MAX: u64 = 64 << 20;
/// Longest path of a file in a backup.
const PATH_BYTES_MAX: usize = 255;
/// The length of a SHA-256 in hexadecimal.
const DIGEST_CHARS: usize = 64;
/// The only files and directories (ending in `/`) that a restore may write.
const ALLOWED_PATHS: [&str; 5] = [
    "certificates/",
    "raft/db/",
    "raft/FORMAT",
    "node.json",
    "state.json",
];

/// Backup metadata that is readable without the passphrase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    pub product_version: String,
    /// The version of RocksDB in the version that wrote the backup.
    pub database_version: String,
    pub cluster_id: String,
    pub node_id: String,
    /// Seconds since 1970.
    pub created_unix_s: i64,
    /// The applied index.
    pub applied: u64,
    /// Total size of all files.
    pub bytes: u64,
    #[serde(
        rename = "credentials",
        default,
        skip_serializing_if = "Digests::is_empty"
    )]
    pub digests: Digests,
}

/// The digests by which a manager notices that a backup is outdated. Each is a SHA-256 in
/// hexadecimal, or `None` if unknown, as in the backup of a stopped node.
///
/// They are stored as one string, with `keys` first. Any string is written back as it was read,
/// because the header is authenticated in its stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Digests {
    /// The digest of the root CA and the unlock key.
    pub keys: Option<String>,
    /// The digest of the nodes and the places of their data. `None` before version 0.4.
    pub layout: Option<String>,
}

impl Digests {
    fn is_empty(&self) -> bool {
        self.keys.is_none() && self.layout.is_none()
    }
}

impl From<String> for Digests {
    fn from(text: String) -> Digests {
        let (keys, layout) = text.split_at_checked(DIGEST_CHARS).unwrap_or((&text, ""));
        let known = |digest: &str| (!digest.is_empty()).then(|| digest.to_owned());
        Digests {
            keys: known(keys),
            layout: known(layout),
        }
    }
}

impl From<Digests> for String {
    fn from(digests: Digests) -> String {
        digests.keys.into_iter().chain(digests.layout).collect()
    }
}

/// The place and the recovery epoch of a backup's manager. A restored manager keeps its node ID, so
/// only these tell its backups from those of the original, for example after a drill.
///
/// They are readable without the passphrase, and are not authenticated. They cannot be part of the
/// [`BackupHeader`], because earlier versions could then not decrypt the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the host that wrote the backup. Empty before version 0.6.
    pub host: String,
    /// The state directory on that host. `None` before version 0.11.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_dir: Option<String>,
    pub epoch: u64,
}

/// Returns the name of this host, as an [`Origin`] has it.
pub(super) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

/// A description of a backup's source member, objects and files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The source member's raft ID. A restored member gets a new one.
    pub raft_id: u64,
    /// The ID of the recovery epoch (see `storage::dir::safety`).
    #[serde(default)]
    pub epoch: u64,
    pub address: String,
    pub applied_term: u64,
    /// The hard state's term, at least [`Manifest::applied_term`].
    pub term: u64,
    pub members: Vec<GroupMember>,
    /// Number of objects by table.
    pub objects: BTreeMap<String, u64>,
    /// True if the node key needs an unlock key.
    pub locked: bool,
    /// The fingerprint of that unlock key, if the backup was made by a running manager.
    #[serde(default)]
    pub unlock_key_fingerprint: Option<String>,
    /// The Unix time at which the node key got that key, if that was after the backup was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_unix_s: Option<i64>,
    /// Whether the root CA key is encrypted with a passphrase.
    #[serde(default)]
    pub ca_key_encrypted: bool,
    pub files: Vec<FileEntry>,
}

impl Manifest {
    /// Returns the managers' addresses, beginning with that of the manager that made the backup.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let members = self.members.iter().map(|member| &member.address);
        let all = [&self.address].into_iter().chain(members);
        all.filter_map(|address| address.parse().ok()).collect()
    }

    /// Returns the number of objects in all tables. The sum saturates, because the manifest may
    /// have been edited.
    pub fn object_count(&self) -> u64 {
        self.objects.values().copied().fold(0, u64::saturating_add)
    }

    /// Iterates over the files that a restore needs, each with its index in `files`.
    pub(crate) fn needed_files(&self) -> impl Iterator<Item = (usize, &FileEntry)> {
        self.files
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.is_needed())
    }

    /// Returns the total size of the files that a restore needs.
    pub(super) fn needed_bytes(&self) -> u64 {
        self.needed_files()
            .map(|(_, entry)| entry.bytes)
            .fold(0, u64::saturating_add)
    }
}

/// A backed-up file. The size and hash are those of the plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Relative to the backup directory, separated by `/`.
    pub path: String,
    pub bytes: u64,
    /// Hexadecimal.
    pub sha256: String,
    /// Unix permission bits.
    pub mode: u32,
}

impl FileEntry {
    /// Returns whether a restore needs this file.
    ///
    /// Backups before version 0.7 also list RocksDB's diagnostic log, lock and options, and an
    /// empty WAL. These hold no data, so they may be missing or damaged.
    pub fn is_needed(&self) -> bool {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        let is_auxiliary = self.path.starts_with("raft/db/")
            && (name == "LOCK" || name.starts_with("LOG") || name.starts_with("OPTIONS"));
        self.bytes > 0 && !is_auxiliary
    }
}

/// The JSON document in a `BACKUP` file. Its manifest may still be sealed.
#[derive(Serialize, Deserialize)]
pub(crate) struct ManifestFile {
    #[serde(rename = "label")]
    pub header: BackupHeader,
    /// `None` before version 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<Origin>,
    /// The encryption parameters; `None` unless the backup is sealed.
    #[serde(skip_serializing_if = "Option::is_none")]
    sealing: Option<CipherParams>,
    /// `None` in a sealed backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Manifest>,
    /// The manifest, sealed, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    sealed: Option<String>,
}

/// Encodes a `BACKUP` file. With a cipher, the manifest is sealed.
pub(crate) fn encode(
    header: &BackupHeader,
    origin: Option<&Origin>,
    manifest: &Manifest,
    cipher: Option<&Cipher>,
) -> Result<Vec<u8>, BackupError> {
    let encode_error = |_| BackupError::Crypto("encode the manifest");
    let mut sealed = None;
    if let Some(cipher) = cipher {
        let aad = associated_data(header, cipher.params())?;
        let mut bytes = serde_json::to_vec(manifest).map_err(encode_error)?;
        cipher.seal(manifest_position(&aad), &mut bytes)?;
        sealed = Some(BASE64.encode(&bytes));
    }

    let document = ManifestFile {
        header: header.clone(),
        origin: origin.cloned(),
        sealing: cipher.map(Cipher::params).cloned(),
        manifest: cipher.is_none().then(|| manifest.clone()),
        sealed,
    };
    let mut body = serde_json::to_string_pretty(&document).map_err(encode_error)?;
    body.push('\n');

    let checksum = HEXLOWER.encode(digest(&SHA256, body.as_bytes()).as_ref());
    Ok(format!("{FORMAT_PREFIX}{FORMAT_VERSION}\n{SHA256_PREFIX}{checksum}\n{body}").into_bytes())
}

fn associated_data(header: &BackupHeader, sealing: &CipherParams) -> Result<String, BackupError> {
    serde_json::to_string(&(header, sealing))
        .map_err(|_| BackupError::Crypto("encode the manifest"))
}

/// Describes the manifest to the cipher as the only chunk of file 0. The cipher authenticates the
/// file name, so the associated data `aad` is passed as the name.
fn manifest_position(aad: &str) -> ChunkPosition<'_> {
    ChunkPosition {
        file: 0,
        name: aad,
        chunk: 0,
        is_last: true,
    }
}

impl ManifestFile {
    /// Reads a directory's `BACKUP` file. Rejects partial and corrupt backups, and other formats.
    pub(crate) fn read(backup: &Path) -> Result<ManifestFile, BackupError> {
        let incomplete = |reason: &str| BackupError::Incomplete {
            path: backup.to_owned(),
            reason: reason.to_owned(),
        };

        let name = backup.file_name().unwrap_or_default().to_string_lossy();
        if BackupName::parse(&name).is_some_and(|name| name.partial) {
            return Err(incomplete("it was never finished"));
        }

        let path = backup.join(BACKUP_FILE);
        let file = ExternalFile::open(&path);
        let text = match file.and_then(|file| io::read_to_string(file.take(BYTES_MAX))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(incomplete("it has no file BACKUP"));
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(BackupError::corrupt(backup, BACKUP_FILE, "invalid UTF-8"));
            }
            other => other.map_err(BackupError::io("read", &path))?,
        };
        ManifestFile::parse(backup, &text)
    }

    /// Returns the origin, or `None` for a sealed backup from before version 0.6.
    pub(crate) fn origin(&self) -> Option<Origin> {
        if self.origin.is_some() {
            return self.origin.clone();
        }
        Some(Origin {
            host: String::new(),
            state_dir: None,
            epoch: self.manifest.as_ref()?.epoch,
        })
    }

    fn parse(backup: &Path, text: &str) -> Result<ManifestFile, BackupError> {
        let corrupt = |reason: &str| BackupError::corrupt(backup, BACKUP_FILE, reason);

        let (format_line, rest) = text.split_once('\n').unwrap_or((text, ""));
        let version = format_line.strip_prefix(FORMAT_PREFIX);
        match version.and_then(|version| version.parse().ok()) {
            None => return Err(corrupt("invalid format line")),
            Some(FORMAT_VERSION) => {}
            Some(found) => {
                return Err(BackupError::UnsupportedFormat {
                    path: backup.to_owned(),
                    found,
                    written_by: describe_release(rest),
                    supported: FORMAT_VERSION,
                });
            }
        }

        let (checksum_line, body) = rest.split_once('\n').unwrap_or((rest, ""));
        let checksum = HEXLOWER.encode(digest(&SHA256, body.as_bytes()).as_ref());
        if checksum_line.strip_prefix(SHA256_PREFIX) != Some(&checksum) {
            return Err(corrupt("checksum mismatch"));
        }

        serde_json::from_str(body).map_err(|error| corrupt(&error.to_string()))
    }

    /// Returns the header, the validated manifest and, for a sealed backup, the cipher.
    pub(crate) fn open(
        self,
        backup: &Path,
        passphrase: Option<&Passphrase>,
    ) -> Result<(BackupHeader, Manifest, Option<Cipher>), BackupError> {
        let corrupt = |reason: &str| BackupError::corrupt(backup, BACKUP_FILE, reason);

        // A backup has either a plain manifest, or a sealed one with its key parameters.
        let (manifest, cipher) = match (self.sealing, self.manifest, self.sealed) {
            (None, Some(manifest), None) => (manifest, None),
            (Some(sealing), None, Some(sealed)) => {
                let passphrase = passphrase.ok_or_else(|| BackupError::NeedsPassphrase {
                    path: backup.to_owned(),
                })?;
                let cipher = Cipher::open(backup, &sealing, passphrase)?;

                // The header is plain text, but is authenticated together with the manifest.
                let aad = associated_data(&self.header, &sealing)?;
                let mut bytes = BASE64
                    .decode(sealed.as_bytes())
                    .map_err(|_| corrupt("manifest is not valid base64"))?;
                cipher
                    .unseal(manifest_position(&aad), &mut bytes)
                    .ok_or_else(|| corrupt("manifest authentication failed"))?;
                let manifest =
                    serde_json::from_slice(&bytes).map_err(|error| corrupt(&error.to_string()))?;
                (manifest, Some(cipher))
            }
            _ => return Err(corrupt("manifest is missing")),
        };

        // A restore creates these paths, so they must not lead outside its directory.
        check_paths(&manifest).map_err(|reason| corrupt(&reason))?;
        Ok((self.header, manifest, cipher))
    }
}

/// Returns " (version X)" for an error message, or "". `rest` is `BACKUP` without its format line.
fn describe_release(rest: &str) -> String {
    let body = rest.split_once('\n').map_or("", |(_, body)| body);
    let version = serde_json::from_str::<serde_json::Value>(body)
        .ok()
        .and_then(|value| Some(value["label"]["product_version"].as_str()?.to_owned()));
    version.map_or_else(String::new, |version| format!(" (version {version})"))
}

/// Checks that all paths are unique, normalized and under [`ALLOWED_PATHS`].
fn check_paths(manifest: &Manifest) -> Result<(), String> {
    let mut unique_paths = BTreeSet::new();
    for FileEntry { path, .. } in &manifest.files {
        let is_allowed = ALLOWED_PATHS.iter().any(|allowed| {
            path == allowed || (allowed.ends_with('/') && path.starts_with(allowed))
        });
        let is_normalized = path.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_allowed
            || !is_normalized
            || path.len() > PATH_BYTES_MAX
            || !unique_paths.insert(path)
        {
            return Err(format!("invalid path {path:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_keep_their_stored_form() {
        let (keys, layout) = ("a".repeat(64), "b".repeat(64));
        let both = Digests::from(format!("{keys}{layout}"));
        assert_eq!((both.keys, both.layout), (Some(keys.clone()), Some(layout)));
        assert_eq!(Digests::from(keys.clone()).layout, None);

        for text in ["short".to_owned(), keys.repeat(3), "€".repeat(30)] {
            let mut stored = serde_json::to_value(header()).unwrap();
            assert_eq!(stored.get("credentials"), None);
            stored["credentials"] = text.into();
            let read: BackupHeader = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::to_value(read).unwrap(), stored);
        }
    }

    fn header() -> BackupHeader {
        BackupHeader {
            digests: Digests::default(),
            product_version: "1.2.3".into(),
            database_version: "7.8.3".into(),
            cluster_id: "c".into(),
            node_id: "n".into(),
            created_unix_s: 1,
            applied: 5,
            bytes: 10,
        }
    }

    fn manifest(path: &str) -> Manifest {
        Manifest {
            raft_id: u64::MAX,
            epoch: 1,
            unlock_key_fingerprint: None,
            locked_unix_s: None,
            ca_key_encrypted: false,
            address: "a:1".into(),
            applied_term: 1,
            term: 2,
            members: Vec::new(),
            objects: BTreeMap::from([("task".to_owned(), 3)]),
            locked: false,
            files: vec![FileEntry {
                path: path.into(),
                bytes: 1,
                sha256: "00".into(),
                mode: 0o600,
            }],
        }
    }

    fn parse(text: &[u8]) -> Result<ManifestFile, BackupError> {
        ManifestFile::parse(Path::new("b"), std::str::from_utf8(text).unwrap())
    }

    #[test]
    fn round_trips_and_detects_any_changed_byte() {
        let path = Path::new("b");
        let text = encode(&header(), None, &manifest("state.json"), None).unwrap();
        let (decoded_header, decoded_manifest, cipher) =
            parse(&text).unwrap().open(path, None).unwrap();
        assert_eq!(
            (decoded_header, decoded_manifest),
            (header(), manifest("state.json"))
        );
        assert!(cipher.is_none());
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed[at] ^= 1;
            assert!(parse(&changed).is_err(), "byte {at}");
        }
    }

    #[test]
    fn newer_format_is_rejected_with_both_versions() {
        let text = encode(&header(), None, &manifest("state.json"), None).unwrap();
        let text = String::from_utf8(text).unwrap();
        let text = text.replace("format 1\n", "format 2\n");
        let error = parse(text.as_bytes()).err().unwrap().to_string();
        for part in ["format 2", "version 1.2.3", "format 1"] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }

    #[test]
    fn sealed_manifest_needs_passphrase_and_authentic_header() {
        let path = Path::new("b");
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        let cipher = Cipher::create(&passphrase).unwrap();
        let text = encode(&header(), None, &manifest("state.json"), Some(&cipher)).unwrap();
        assert!(
            !String::from_utf8(text.clone())
                .unwrap()
                .contains("state.json")
        );
        let manifest_file = parse(&text).unwrap();
        assert!(manifest_file.sealing.is_some() && manifest_file.manifest.is_none());
        assert!(matches!(
            parse(&text).unwrap().open(path, None),
            Err(BackupError::NeedsPassphrase { .. })
        ));
        let (_, decoded_manifest, _) = manifest_file.open(path, Some(&passphrase)).unwrap();
        assert_eq!(decoded_manifest, manifest("state.json"));
        let mut forged = parse(&text).unwrap();
        forged.header.applied += 1;
        assert!(forged.open(path, Some(&passphrase)).is_err());
    }

    #[test]
    fn only_files_of_a_state_directory_may_be_listed() {
        for path in [
            "/etc/passwd",
            "../x",
            "certificates/../../x",
            "certificates/",
            "raft/log/x",
            "LOCK",
            "raft/db/./x",
            "state.json.old",
            &format!("raft/db/{}", "x".repeat(PATH_BYTES_MAX)),
        ] {
            let text = encode(&header(), None, &manifest(path), None).unwrap();
            let opened = parse(&text).unwrap().open(Path::new("b"), None);
            assert!(opened.is_err(), "{path}");
        }
    }

    #[test]
    fn path_may_be_listed_only_once() {
        let mut manifest = manifest("state.json");
        check_paths(&manifest).unwrap();

        manifest.files.push(manifest.files[0].clone());
        check_paths(&manifest).unwrap_err();
    }

    #[test]
    fn sealed_manifest_cannot_be_overridden_or_dropped() {
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        let cipher = Cipher::create(&passphrase).unwrap();
        let text = encode(&header(), None, &manifest("state.json"), Some(&cipher)).unwrap();

        type Forgery = fn(&mut ManifestFile);
        let forgeries: [(&str, Forgery); 4] = [
            ("a plain one beside it", |file| {
                file.manifest = Some(manifest("node.json"))
            }),
            ("no parameters", |file| file.sealing = None),
            ("no manifest", |file| file.sealed = None),
            ("invalid base64", |file| file.sealed = Some("!".into())),
        ];
        for (case, forge) in forgeries {
            let mut file = parse(&text).unwrap();
            forge(&mut file);
            let opened = file.open(Path::new("b"), Some(&passphrase));
            assert!(matches!(opened, Err(BackupError::Corrupt { .. })), "{case}");
        }
    }
}
