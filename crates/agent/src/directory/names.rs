//! Recognises what engines write to a directory, by the path below its root.
//!
//! | writer | path |
//! |---|---|
//! | vLLM (`v1/kv_offload/file_mapper.py`) | `MODEL_DIGEST/config.json`, `MODEL_DIGEST_rRANK/abc/de_gGROUP/abcde….bin` |
//! | SGLang's `fast_file` | `namespace-DIGEST/HASH_MODEL-dtype_TYPE_RANK_RANKS.bin` |
//! | SGLang's `file` | the same, without the namespace |
//!
//! With its unified key scheme, SGLang writes `HASH_ukvVERSION-DIGEST_COORDINATES.bin`.
//!
//! All of these are in a *folder*: the root, or any directory below it. Paths are read from their ends, so a folder may have any name.

/// Start of the name of the record that says whose files a folder has for a pool.
pub(super) const OWNER_PREFIX: &str = "cairn-revision-";
/// The same for engines that share the folder under a salt.
pub(super) const SALTED_PREFIX: &str = "cairn-salted-";
/// Directories of the file system itself. Its snapshots have read-only copies of all files.
const OF_FILE_SYSTEM: [&str; 5] = ["lost+found", ".snapshot", ".snapshots", ".snap", ".zfs"];
/// Most levels of directories, including vLLM's three.
const DEPTH_MAX: usize = 32;

/// What a subdirectory is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirectoryKind {
    /// The files of a revision, or further folders.
    Folder,
    /// vLLM's `config.json`, or a folder whose name looks like that.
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
    /// The same of SGLang's `file`. Other programs use such names too, so they count only next to SGLang's pages.
    Draft,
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
    /// SGLang's Mamba state or window, which a hit needs at its end. The fields are as for a page.
    SglangState {
        /// The served model's name.
        model: &'a str,
        /// The file's position, and the number of files of a state.
        part: (u16, u16),
    },
    /// SGLang, with another pool or its unified key scheme. Such files don't count as a hit.
    Unknown,
}

/// The kind of the directory at `path`; `None` if the agent doesn't look into it.
#[must_use]
pub fn directory(path: &str) -> Option<DirectoryKind> {
    if !is_searched(path) {
        return None;
    }
    let mut parts = path.rsplit('/');
    let [name, parent, above] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let is_first_level = |name, parent| is_hex(name, 3) && rank(parent).is_some();
    Some(if group(name).is_some() && is_first_level(parent, above) {
        DirectoryKind::Leaf
    } else if is_first_level(name, parent) || rank(name).is_some() || is_namespace(name) {
        DirectoryKind::Lasting
    } else if is_settings(name) {
        DirectoryKind::Settings
    } else {
        DirectoryKind::Folder
    })
}

/// The kind of the file at `path`; `None` if neither an engine nor an agent writes it.
#[must_use]
pub fn file(path: &str) -> Option<FileKind<'_>> {
    if !is_searched(path) {
        return None;
    }
    let (parent, name) = split_name(path);
    if is_owner(name) {
        return Some(FileKind::Owner);
    }
    let (above, last) = split_name(parent);
    let (rest, first) = split_name(above);
    let (folder, top) = split_name(rest);
    of_vllm(folder, [top, first, last, name])
        .or_else(|| of_sglang(if is_namespace(last) { above } else { parent }, name))
}

/// The directory in which vLLM keeps the files of a hash and a cache group, below the directory of a rank.
pub(super) fn leaf(of_rank: &str, hash: u64, group: u16) -> String {
    format!("{of_rank}/{:03x}/{:02x}_g{group}", hash >> 52, (hash >> 44) & 0xff)
}

/// A quick test of a file's name that no complete file passes.
pub(super) fn may_be_temporary(name: &str) -> bool {
    name.len() > 64 && name.strip_suffix(".bin").is_none()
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

fn is_searched(path: &str) -> bool {
    let is_usual = |name| !matches!(name, "" | "." | "..") && !OF_FILE_SYSTEM.contains(&name);
    (0..)
        .zip(path.split('/'))
        .all(|(depth, name)| depth <= DEPTH_MAX && is_usual(name))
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
        return is_hex(hidden.strip_suffix(".tmp")?, 32).then_some(FileKind::Draft);
    }
    let (digest, rest) = name.split_at_checked(64)?;
    let complete = rest.strip_suffix(".bin").map(|middle| (middle, ""));
    let (middle, end) = complete.or_else(|| rest.rsplit_once(".bin"))?;
    let (component, suffix) = middle.split_once('_')?;
    if !is_hex(digest, 64) || !(component.is_empty() || component.starts_with('.')) {
        return None;
    }
    let page = sglang_page(suffix);
    if page.is_none() && !is_unified(suffix) {
        return None;
    }
    if !end.is_empty() {
        let mut ids = end.strip_prefix(".tmp.")?.split('.');
        return ids.all(is_id).then_some(FileKind::Temporary);
    }
    let writer = match (component, page) {
        ("", Some((model, part))) => Writer::Sglang { model, part },
        (".mamba" | ".swa", Some((model, part))) => Writer::SglangState { model, part },
        _ => Writer::Unknown,
    };
    chunk(folder, digest, writer)
}

/// Reads the model and the part in `MODEL-dtype_TYPE` (`storage_model_name`). These follow (`_init_config_suffix`): `_RANK_RANKS` unless the
/// ranks have equal blocks, `_STAGES_STAGE` with pipeline parallelism, and `_cpRANK_RANKS` or `_tpN_dcpRANK_RANKS_pageN` with context
/// parallelism.
fn sglang_page(suffix: &str) -> Option<(&str, (u16, u16))> {
    let (model, rest) = suffix.rsplit_once("-dtype_")?;
    let numbered = |word: &str, prefix| word.strip_prefix(prefix).and_then(number);
    let is_of_type = |word: &&str| {
        ["", "cp", "tp"]
            .into_iter()
            .all(|prefix| numbered(word, prefix).is_none())
    };
    let mut words = rest.split('_').skip_while(is_of_type);
    let mut part = (0_u16, 1_u16);
    while let Some(word) = words.next() {
        if numbered(word, "tp").is_some() || word.starts_with("page") {
            continue;
        }
        let one = ["", "cp", "dcp"]
            .into_iter()
            .find_map(|prefix| numbered(word, prefix))?;
        let other = number(words.next()?)?;
        let (position, count) = (one.min(other), one.max(other));
        if position == count {
            return None;
        }
        let all = part.1.checked_mul(count)?;
        part = (position * part.1 + part.0, all);
    }
    Some((without_format(model), part))
}

/// Removes the `storage_format_tag` behind a model's name.
fn without_format(model: &str) -> &str {
    let declared = model.rsplit_once("-declared-").filter(|(_, digest)| is_hex(digest, 24));
    let fixed = || {
        ["-hnd", "-unified-token-major"]
            .into_iter()
            .find_map(|tag| model.strip_suffix(tag))
    };
    declared.map(|(model, _)| model).or_else(fixed).unwrap_or(model)
}

/// Whether a suffix begins with `ukvVERSION-DIGEST_` (`hicache_key_scheme.py`).
fn is_unified(suffix: &str) -> bool {
    let namespace = suffix
        .split_once('_')
        .and_then(|(first, _)| first.strip_prefix("ukv")?.split_once('-'));
    namespace.is_some_and(|(version, digest)| number(version).is_some() && is_hex(digest, 16))
}

fn chunk<'a>(folder: &'a str, digest: &str, writer: Writer<'a>) -> Option<FileKind<'a>> {
    let hash = u64::from_str_radix(&digest[..16], 16).ok()?;
    Some(FileKind::Chunk(ChunkFile { folder, hash, writer }))
}

fn is_settings(name: &str) -> bool {
    let parts = name.split_at_checked(name.len().saturating_sub(12));
    parts.is_some_and(|(model, digest)| model.len() > 1 && model.ends_with('_') && is_hex(digest, 12))
}

pub(super) fn is_namespace(name: &str) -> bool {
    name.strip_prefix("namespace-").is_some_and(|digest| is_hex(digest, 24))
}

fn is_owner(name: &str) -> bool {
    let digest = name
        .strip_prefix(OWNER_PREFIX)
        .or_else(|| name.strip_prefix(SALTED_PREFIX));
    digest.is_some_and(|digest| is_hex(digest, 16))
}

/// Reads `MODEL_DIGEST_rRANK`.
pub(super) fn rank(name: &str) -> Option<(&str, u16)> {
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
