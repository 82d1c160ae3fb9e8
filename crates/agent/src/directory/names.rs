//! Recognises what engines write to a directory, by the path below its root.
//!
//! | writer | path |
//! |---|---|
//! | vLLM (`v1/kv_offload/file_mapper.py`) | `MODEL_DIGEST/config.json`, `MODEL_DIGEST_rRANK/abc/de_gGROUP/abcde….bin` |
//! | SGLang's `fast_file` | `namespace-DIGEST/HASH_MODEL-dtype_TYPE_RANK_RANKS.bin` |
//! | SGLang's `file` | the same, without the namespace |
//!
//! All of these may be in a *folder*: a subdirectory of the root that is named after a revision.

/// Start of the name of a file that says whose files a folder has.
pub(super) const OWNER_PREFIX: &str = "cairn-revision-";

/// What a subdirectory is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectoryKind {
    /// The files of a revision.
    Folder,
    /// vLLM's `config.json`.
    Settings,
    /// Files or further directories of an engine. SGLang stops storing if one is removed.
    Lasting,
    /// The last level of vLLM, which has a million possible names. The engine creates it again for each file.
    Leaf,
}

/// What a file is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind<'a> {
    /// KV blocks.
    Chunk(ChunkFile<'a>),
    /// KV blocks that are being written, or whose writer died.
    Temporary,
    /// An agent's record of the revision that writes to the folder.
    Owner,
}

/// A file with a chunk, or with a part of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkFile<'a> {
    /// Empty for the root.
    pub folder: &'a str,
    /// The first eight bytes of the chunk's digest, big endian.
    pub hash: u64,
    /// What the path says about the engine.
    pub writer: Writer<'a>,
}

/// The engine that wrote a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writer<'a> {
    /// vLLM, whose chunks have a file for each cache group.
    Vllm {
        /// Name of the directory with `config.json`.
        settings: &'a str,
        /// The rank in the directory's name.
        rank: u16,
        /// The cache group.
        group: u16,
    },
    /// SGLang, whose pages have a file for each rank.
    Sglang {
        /// The served model's name, with `-` for `/`.
        model: &'a str,
        /// The file's position, and the number of files of a page.
        part: (u16, u16),
    },
    /// SGLang, with a state or a kind of parallelism whose files don't count as a hit.
    Unknown,
}

/// The kind of the directory at `path`; `None` if no engine creates it.
#[must_use]
pub fn directory(path: &str) -> Option<DirectoryKind> {
    if is_folder(path) {
        return Some(DirectoryKind::Folder);
    }
    let (_, rest) = split_folder(path);
    let mut parts = rest.split('/');
    match [parts.next(), parts.next(), parts.next(), parts.next()] {
        [Some(name), None, ..] if is_settings(name) => Some(DirectoryKind::Settings),
        [Some(name), None, ..] if is_namespace(name) || rank(name).is_some() => Some(DirectoryKind::Lasting),
        [Some(name), Some(first), leaf, None] if rank(name).is_some() && is_hex(first, 3) => match leaf {
            Some(leaf) => group(leaf).map(|_| DirectoryKind::Leaf),
            None => Some(DirectoryKind::Lasting),
        },
        _ => None,
    }
}

/// The kind of the file at `path`; `None` if neither an engine nor an agent writes it.
#[must_use]
pub fn file(path: &str) -> Option<FileKind<'_>> {
    let (folder, rest) = split_folder(path);
    let mut parts = rest.split('/');
    match [parts.next(), parts.next(), parts.next(), parts.next(), parts.next()] {
        [Some(name), None, ..] if is_owner(name) => Some(FileKind::Owner),
        [Some(name), None, ..] => of_sglang(folder, name),
        [Some(namespace), Some(name), None, ..] if is_namespace(namespace) => of_sglang(folder, name),
        [Some(top), Some(first), Some(leaf), Some(name), None] => of_vllm(folder, [top, first, leaf, name]),
        _ => None,
    }
}

/// A quick test of a file's name that no complete file passes.
pub(super) fn may_be_temporary(name: &str) -> bool {
    name.len() > 64 && name.strip_suffix(".bin").is_none()
}

/// The folder of a path, which may be empty, and the rest.
pub(super) fn split_folder(path: &str) -> (&str, &str) {
    path.split_once('/')
        .filter(|(first, _)| is_folder(first))
        .unwrap_or(("", path))
}

/// The directory of a path, which may be empty, and the last part.
pub(super) fn split_name(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// The path of `name` in `directory`. Either may be empty.
pub(super) fn join(directory: &str, name: &str) -> String {
    let separator = if directory.is_empty() || name.is_empty() {
        ""
    } else {
        "/"
    };
    [directory, separator, name].concat()
}

/// Whether a subdirectory of the root can have this name as a folder.
pub(super) fn is_folder(name: &str) -> bool {
    let is_of_engine = is_settings(name) || is_namespace(name) || rank(name).is_some();
    !(name.is_empty() || name.starts_with('.') || name.contains('/') || name == "lost+found" || is_of_engine)
}

fn of_vllm<'a>(folder: &'a str, [top, first, leaf, name]: [&'a str; 4]) -> Option<FileKind<'a>> {
    let (settings, rank) = rank(top)?;
    let (second, group) = group(leaf)?;
    let (digest, extension) = name.split_once('.')?;
    let end = extension.strip_prefix("bin")?;
    // `xxhash` has 32 digits.
    let is_digest = is_hex(digest, 64) || is_hex(digest, 32);
    if !is_digest || digest[..3] != *first || digest[3..5] != *second {
        return None;
    }
    if !end.is_empty() {
        let id = end.strip_prefix('_')?.strip_suffix(".tmp")?;
        return is_id(id).then_some(FileKind::Temporary);
    }
    chunk(folder, digest, Writer::Vllm { settings, rank, group })
}

fn of_sglang<'a>(folder: &'a str, name: &'a str) -> Option<FileKind<'a>> {
    if let Some(hidden) = name.strip_prefix('.') {
        return is_hex(hidden.strip_suffix(".tmp")?, 32).then_some(FileKind::Temporary);
    }
    let (digest, rest) = name.split_at_checked(64)?;
    let complete = rest.strip_suffix(".bin").map(|middle| (middle, ""));
    let (middle, end) = complete.or_else(|| rest.rsplit_once(".bin"))?;
    let (component, suffix) = middle.split_once('_')?;
    if !is_hex(digest, 64) || suffix.is_empty() || !(component.is_empty() || component.starts_with('.')) {
        return None;
    }
    if !end.is_empty() {
        let mut ids = end.strip_prefix(".tmp.")?.split('.');
        return ids.all(is_id).then_some(FileKind::Temporary);
    }
    let writer = match component {
        "" => sglang_writer(suffix),
        _ => None,
    };
    chunk(folder, digest, writer.unwrap_or(Writer::Unknown))
}

/// Reads `MODEL-dtype_TYPE`, then `_RANK_RANKS` unless the ranks have equal blocks, then `_STAGES_STAGE` with pipeline parallelism.
fn sglang_writer(suffix: &str) -> Option<Writer<'_>> {
    let (model, rest) = suffix.rsplit_once('-')?;
    let rest = rest.strip_prefix("dtype_")?;
    let is_of_type = |word: &&str| number(word).is_none() && !word.starts_with("cp") && !word.starts_with("tp");
    let numbers: Vec<u16> = rest
        .split('_')
        .skip_while(is_of_type)
        .map(number)
        .collect::<Option<_>>()?;
    let part = match numbers[..] {
        [] => (0, 1),
        [one, other] if one != other => (one.min(other), one.max(other)),
        [rank, ranks, stages, stage] if rank < ranks && stage < stages => {
            let count = ranks.checked_mul(stages)?;
            (stage * ranks + rank, count)
        }
        _ => return None,
    };
    Some(Writer::Sglang { model, part })
}

fn chunk<'a>(folder: &'a str, digest: &str, writer: Writer<'a>) -> Option<FileKind<'a>> {
    let hash = u64::from_str_radix(&digest[..16], 16).ok()?;
    Some(FileKind::Chunk(ChunkFile { folder, hash, writer }))
}

fn is_settings(name: &str) -> bool {
    let parts = name.split_at_checked(name.len().saturating_sub(12));
    parts.is_some_and(|(model, digest)| model.len() > 1 && model.ends_with('_') && is_hex(digest, 12))
}

fn is_namespace(name: &str) -> bool {
    name.strip_prefix("namespace-").is_some_and(|digest| is_hex(digest, 24))
}

fn is_owner(name: &str) -> bool {
    name.strip_prefix(OWNER_PREFIX).is_some_and(|digest| is_hex(digest, 16))
}

/// Reads `MODEL_DIGEST_rRANK`.
fn rank(name: &str) -> Option<(&str, u16)> {
    let start = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let settings = start.strip_suffix("_r")?;
    is_settings(settings).then_some((settings, number(&name[start.len()..])?))
}

/// Reads `de_gGROUP`.
fn group(name: &str) -> Option<(&str, u16)> {
    let (digits, group) = name.split_at_checked(2)?;
    is_hex(digits, 2).then_some((digits, number(group.strip_prefix("_g")?)?))
}

fn number(text: &str) -> Option<u16> {
    // `parse` would accept a sign.
    text.bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| text.parse().ok())?
}

/// Whether this is a random or a process id in the name of a temporary file.
fn is_id(text: &str) -> bool {
    !text.is_empty() && is_hex(text, text.len())
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
