//! Asks for the files of announced prompts, where inotify may not show them. The work grows with the new files, not with the stored ones.
//!
//! An engine writes a prompt's files some time after the announcement, and mostly in their order. So a probe asks for the first and the last
//! missing file, ever more rarely, and for the others once one of these exists.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::inventory::{Inventory, Place, key};
use super::names::{self, ChunkFile, Writer, join, split_name};
use super::stores::{Names, Prompt};
use super::survey::Survey;

/// The pause between two probes of a prompt is half of its age, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Files that come later are left to scans.
const AWAITED_FOR: Duration = Duration::from_secs(120);
/// The same once the last file exists. An engine doesn't write the deleted files of blocks that it still has.
const AWAITED_AFTER_LAST: Duration = Duration::from_secs(2);
/// Most prompts that are awaited, the newest ones, and most that are probed between two sweeps.
const PROMPTS_MAX: usize = 4_096;
const PROMPTS_PER_SWEEP: usize = 64;
/// Most forms of SGLang's paths in a folder: one for each rank and pool of a few layouts.
const FORMS_MAX: usize = 256;
const DIGEST_DIGITS: usize = 64;

/// A prompt with missing files.
struct Awaited {
    folder: Arc<str>,
    /// The digests, of which only the first word is known without `has_digests`.
    missing: Vec<[u64; 4]>,
    has_digests: bool,
    /// The chunks that the last probe found. Their other ranks and groups may have been a moment later.
    found: Vec<[u64; 4]>,
    announced: Instant,
    due: Instant,
    until: Instant,
}

#[derive(Default)]
pub(super) struct Probes {
    prompts: VecDeque<Awaited>,
    /// By folder: the directories of SGLang's files, each with the suffix of its file names.
    forms: BTreeMap<String, BTreeSet<(String, String)>>,
}

impl Probes {
    /// Learns how SGLang names files from one of them.
    pub(super) fn learn(&mut self, file: &ChunkFile<'_>, path: &str) {
        if matches!(
            file.writer,
            Writer::Sglang { .. } | Writer::SglangState { .. } | Writer::Unknown
        ) {
            let (directory, name) = split_name(path);
            let forms = self.forms.entry(file.folder.to_owned()).or_default();
            if forms.len() < FORMS_MAX {
                forms.insert((directory.to_owned(), name[DIGEST_DIGITS..].to_owned()));
            }
        }
    }

    pub(super) fn announced(&mut self, Prompt { folder, names, .. }: Prompt, inventory: &Inventory<'_>) {
        let (mut missing, has_digests) = match names {
            Names::Hashes(hashes) => (Vec::from_iter(hashes.into_iter().map(|hash| [hash, 0, 0, 0])), false),
            Names::Digests(digests) => (digests, true),
            Names::Unknown(_) => return,
        };
        missing.retain(|digest| inventory.bytes(key(&folder, digest[0])) == 0);
        if missing.is_empty() {
            return;
        }
        if self.prompts.len() >= PROMPTS_MAX {
            self.prompts.pop_front();
        }
        missing.shrink_to_fit();
        let now = Instant::now();
        self.prompts.push_back(Awaited {
            folder,
            missing,
            has_digests,
            found: Vec::new(),
            announced: now,
            due: now + PAUSE_MIN,
            until: now + AWAITED_FOR,
        });
    }

    /// Probes the prompts that are due, the newest first.
    pub(super) fn run(&mut self, inventory: &mut Inventory<'_>, survey: &Survey) {
        let now = Instant::now();
        self.prompts
            .retain(|prompt| now < prompt.until && prompt.missing.len() + prompt.found.len() > 0);
        let due = self.prompts.iter_mut().rev().filter(|prompt| prompt.due <= now);
        let mut due = Vec::from_iter(due.take(PROMPTS_PER_SWEEP));
        let forms = &self.forms;
        let places = |prompt: &Awaited, digest: &[u64; 4]| match prompt.has_digests {
            true => pages(forms.get(&*prompt.folder), digest),
            false => leaves(survey, &prompt.folder, digest[0]),
        };
        let mut outer = Vec::new();
        for prompt in &mut due {
            let step = prompt.missing.len().saturating_sub(1).max(1);
            let before = outer.len();
            outer.extend(
                prompt
                    .missing
                    .iter()
                    .step_by(step)
                    .flat_map(|digest| places(prompt, digest)),
            );
            // The hashes of SGLang's pages lead to no place.
            if outer.len() == before && forms.contains_key(&*prompt.folder) {
                prompt.missing.clear();
            }
        }
        inventory.look_at(&outer);
        let mut inner = Vec::new();
        for prompt in &mut due {
            let again = prompt.found.iter().map(|digest| places(prompt, digest));
            inner.extend(again.filter(|places| places.len() > 1).flatten());
            let exists = |digest: &[u64; 4]| inventory.bytes(key(&prompt.folder, digest[0])) > 0;
            let has_last = prompt.missing.last().is_some_and(exists);
            if has_last {
                prompt.until = prompt.until.min(now + AWAITED_AFTER_LAST);
            }
            if has_last || prompt.missing.first().is_some_and(exists) {
                inner.extend(
                    prompt
                        .missing
                        .iter()
                        .filter(|digest| !exists(digest))
                        .flat_map(|digest| places(prompt, digest)),
                );
            }
        }
        inventory.look_at(&inner);
        for prompt in due {
            let exists = |digest: &mut [u64; 4]| inventory.bytes(key(&prompt.folder, digest[0])) > 0;
            prompt.found = prompt.missing.extract_if(.., exists).collect();
            prompt.due = now + (now.duration_since(prompt.announced) / 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }
}

/// Where vLLM may have files of a hash. A leaf has so few files that the hash needn't be complete.
fn leaves(survey: &Survey, path: &str, hash: u64) -> Vec<Place> {
    let ranks = survey.folders.get(path).into_iter().flat_map(|folder| folder.ranks());
    let of_rank = |(name, groups): (&str, u16)| {
        let rank = join(path, name);
        (0..groups).map(move |group| Place::Leaf(names::leaf(&rank, hash, group)))
    };
    ranks.flat_map(of_rank).collect()
}

fn pages(forms: Option<&BTreeSet<(String, String)>>, [a, b, c, d]: &[u64; 4]) -> Vec<Place> {
    let path = |(directory, end): &(String, String)| join(directory, &format!("{a:016x}{b:016x}{c:016x}{d:016x}{end}"));
    forms.into_iter().flatten().map(path).map(Place::File).collect()
}
