//! Checkpoint files: one per source, with a header that shows whether the content is intact and still fits.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cairn_blocks::ClusterSeed;
use cairn_facts::MAX_RANKS;
use cairn_net::own_file;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::identity::source_name;

const MAGIC: &[u8; 8] = b"CAIRNCK2";
/// The start of the magic of all releases.
const ANY_MAGIC: &[u8; 7] = b"CAIRNCK";
/// Magic, fingerprint, seed, process start and digest, 8 bytes each.
const HEADER_BYTES: usize = 5 * 8;

/// The checkpoint file of one source.
#[derive(Clone, Debug)]
pub struct CheckpointFile {
    path: PathBuf,
    /// Hash of the source's name and of the settings on which the content depends.
    fingerprint: u64,
    max_bytes: u64,
}

/// Content of a checkpoint file.
#[derive(Debug)]
pub struct Checkpoint {
    /// Seed of the cluster to which the block keys belong.
    pub seed: ClusterSeed,
    /// Start time of the engine process to which the blocks belong, if known.
    pub start: Option<u64>,
    /// State of the ingest core.
    pub body: Vec<u8>,
}

/// Why a checkpoint can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file can't be read.
    #[error("checkpoint {path}: {source}")]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The content is damaged, too large, or from another source, configuration or version.
    #[error("ignoring checkpoint {path}: {fault}")]
    Unusable {
        /// Path of the file.
        path: PathBuf,
        /// What is wrong.
        fault: &'static str,
    },
}

impl CheckpointFile {
    /// The file for the source `name` in `directory`. `settings` names everything on which the content depends: a file
    /// that was written with other settings isn't used.
    #[must_use]
    pub fn new(directory: &Path, name: &str, settings: &str, max_bytes: u64) -> Self {
        let path = directory.join(file_name(name));
        let mut hash = Xxh3::new();
        hash.update(&(name.len() as u64).to_le_bytes());
        hash.update(name.as_bytes());
        hash.update(settings.as_bytes());
        Self {
            path,
            fingerprint: hash.digest(),
            max_bytes,
        }
    }

    /// Reads the file; `None` if missing.
    ///
    /// # Errors
    /// When the file can't be read or the content can't be used.
    pub fn read(&self) -> Result<Option<Checkpoint>, CheckpointError> {
        let io = |source| CheckpointError::Io {
            path: self.path.clone(),
            source,
        };
        let mut file = match fs::File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io(error)),
        };
        let unusable = |fault| CheckpointError::Unusable {
            path: self.path.clone(),
            fault,
        };
        if file.metadata().map_err(io)?.len() > self.max_bytes.saturating_add(HEADER_BYTES as u64) {
            return Err(unusable("it is larger than limits.max_checkpoint_bytes"));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io)?;
        let Some((header, body)) = bytes.split_at_checked(HEADER_BYTES) else {
            return Err(unusable("it is incomplete"));
        };
        let word = |at: usize| {
            let mut word = [0u8; 8];
            word.copy_from_slice(&header[at..at + 8]);
            u64::from_le_bytes(word)
        };
        if &header[..8] != MAGIC {
            return Err(unusable("another version of the agent wrote it"));
        }
        if word(8) != self.fingerprint {
            return Err(unusable("it belongs to another source, pool or block size"));
        }
        let (seed, start) = (ClusterSeed(word(16)), word(24));
        if word(32) != digest(seed, start, body) {
            return Err(unusable("it is damaged"));
        }
        bytes.drain(..HEADER_BYTES);
        Ok(Some(Checkpoint {
            seed,
            start: (start != 0).then_some(start),
            body: bytes,
        }))
    }

    /// Replaces the file atomically. Returns `false` and writes nothing if `body` is larger than the limit.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn write(&self, seed: ClusterSeed, start: Option<u64>, body: &[u8]) -> io::Result<bool> {
        if body.len() as u64 > self.max_bytes {
            return Ok(false);
        }
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.extend_from_slice(MAGIC);
        header.extend_from_slice(&self.fingerprint.to_le_bytes());
        header.extend_from_slice(&seed.0.to_le_bytes());
        header.extend_from_slice(&start.unwrap_or(0).to_le_bytes());
        header.extend_from_slice(&digest(seed, start.unwrap_or(0), body).to_le_bytes());
        own_file::replace_durably(&self.path, &[&header, body])?;
        Ok(true)
    }

    /// Deletes the file.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Name of the checkpoint file of the source `name`.
fn file_name(name: &str) -> String {
    format!("{:016x}.ckpt", xxh3_64(name.as_bytes()))
}

/// Deletes the checkpoints and drafts of all engines except the engines at the URLs in `engines`. Other files stay.
pub fn retain(directory: &Path, engines: &BTreeSet<String>) {
    let ranks = engines
        .iter()
        .flat_map(|url| (0..MAX_RANKS).map(move |rank| (url, rank)));
    let kept: BTreeSet<String> = ranks.map(|(url, rank)| file_name(&source_name(url, rank))).collect();
    let Ok(files) = fs::read_dir(directory) else { return };
    for file in files.flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        let stem = name.split('.').next().unwrap_or_default();
        if !kept.contains(&format!("{stem}.ckpt")) && is_own(&file) {
            let _ = fs::remove_file(file.path());
        }
    }
}

/// Whether an agent has written the file. Training jobs also name their weights `*.ckpt`, so the content counts too.
fn is_own(file: &fs::DirEntry) -> bool {
    let name = file.file_name();
    let name = name.to_string_lossy();
    let Some((stem, extension)) = name.split_once('.') else {
        return false;
    };
    let is_hash = stem.len() == 16 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_hash || !file.file_type().is_ok_and(|kind| kind.is_file()) {
        return false;
    }
    if own_file::is_draft(&name) {
        return true;
    }

    // Drafts of releases up to 0.10.0 end in `.new`.
    if !matches!(extension, "ckpt" | "new") {
        return false;
    }
    let mut magic = [0; ANY_MAGIC.len()];
    let read = fs::File::open(file.path()).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *ANY_MAGIC
}

fn digest(seed: ClusterSeed, start: u64, body: &[u8]) -> u64 {
    let mut hash = Xxh3::with_seed(seed.0);
    hash.update(&start.to_le_bytes());
    hash.update(body);
    hash.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_of_other_engines_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| CheckpointFile::new(dir.path(), name, "", 1 << 20);
        for name in ["http://a:1#0", "http://a:1#3", "http://b:1#0"] {
            assert!(file(name).write(ClusterSeed(7), None, b"body").unwrap());
        }
        retain(dir.path(), &BTreeSet::from(["http://a:1".to_owned()]));
        assert!(file("http://a:1#0").read().unwrap().is_some());
        assert!(file("http://a:1#3").read().unwrap().is_some());
        assert!(file("http://b:1#0").read().unwrap().is_none());
    }

    #[test]
    fn only_files_of_agents_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("0123456789abcdef.ckpt", "CAIRNCK1 of the first release", false),
            ("0123456789abcdef.new", "CAIRNCK2 incomplete", false),
            ("0123456789abcdef.ckpt.cairn-draft", "", false),
            ("last.ckpt", "weights", true),
            ("fedcba9876543210.ckpt", "weights under their hash", true),
            ("fedcba9876543210.new", "", true),
            ("0123456789abcdef.ckpt.backup", "CAIRNCK2 copied by an operator", true),
            ("copy.ckpt", "CAIRNCK2 copied by an operator", true),
        ];
        for (name, content, _) in files {
            fs::write(dir.path().join(name), content).unwrap();
        }

        retain(dir.path(), &BTreeSet::new());

        for (name, _, stays) in files {
            assert_eq!(dir.path().join(name).exists(), stays, "{name}");
        }
    }

    #[test]
    fn damaged_or_foreign_checkpoints_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = CheckpointFile::new(dir.path(), "http://x#0", "pool 16", 1 << 20);
        assert!(file.read().unwrap().is_none());
        assert!(file.write(ClusterSeed(7), Some(9), b"body").unwrap());
        let read = file.read().unwrap().unwrap();
        assert_eq!(
            (read.seed, read.start, read.body.as_slice()),
            (ClusterSeed(7), Some(9), b"body".as_slice())
        );
        assert!(
            CheckpointFile::new(dir.path(), "http://x#0", "pool 32", 1 << 20)
                .read()
                .is_err()
        );
        let mut bytes = fs::read(&file.path).unwrap();
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            fs::write(&file.path, &bytes).unwrap();
            assert!(file.read().is_err(), "byte {at}");
            bytes[at] ^= 1;
        }
        fs::write(&file.path, &bytes[..20]).unwrap();
        assert!(file.read().is_err());
        assert!(
            !CheckpointFile::new(dir.path(), "y", "", 2)
                .write(ClusterSeed(1), None, b"body")
                .unwrap()
        );
    }
}
