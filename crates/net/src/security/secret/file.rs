//! The secrets of a file that is edited while a process runs.
//!
//! The verdict on a line depends on its neighbours: a word is a key if it is alone, but a label above a random key. An
//! edit of one line must neither lock out nor let in the clients of another line. So a line keeps its first verdict for
//! as long as it stays, and a warning says if a restart would judge it differently.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;

use super::line::Line;
use super::verdict::Verdict;
use super::{Secret, strength};
use crate::ConfigWarning;

/// The start of the subject of each warning about lines whose meaning is in doubt.
pub const DOUBTFUL_LINES: &str = "lines of ";
/// The start of the subject of each warning about secrets that can be guessed.
pub const GUESSABLE_LINES: &str = "guessable lines of ";
/// Maximum number of lines that a message names.
const LINES_SHOWN: usize = 8;

/// The lines of a file that admits clients. `Debug` hides the lines.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretFile {
    /// The secrets, in order.
    pub secrets: Vec<Secret>,
    pub(super) numbers: LineNumbers,
    /// Whether each line admits clients. `None` if its copies differ, as inside and outside of a certificate.
    admits: HashMap<LineIdentity, Option<bool>>,
    is_blank: bool,
}

/// The lines that need a warning, counted from 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LineNumbers {
    /// Neither comments nor clearly secrets.
    pub doubtful: Vec<usize>,
    /// Secrets that a restart would put in doubt.
    pub closed_by_restart: Vec<usize>,
    /// Lines in doubt that a restart would take for secrets.
    pub opened_by_restart: Vec<usize>,
    /// Secrets in a variable that isn't known to hold one.
    pub of_unknown_name: Vec<usize>,
}

/// The parts of a line that its verdict depends on. A line with another comment is still the same line.
#[derive(Clone, PartialEq, Eq, Hash)]
struct LineIdentity {
    name: Option<Box<[u8]>>,
    value: Box<[u8]>,
    form: [bool; 3],
}

impl LineIdentity {
    fn of(line: &Line<'_>) -> Self {
        Self {
            name: line.name.map(Box::from),
            value: line.value.into(),
            form: [line.has_colon, line.is_quoted, line.is_indented],
        }
    }
}

impl fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretFile({} secrets, {:?})", self.secrets.len(), self.numbers)
    }
}

impl SecretFile {
    /// Reads the content of the file that `setting` names, such as `api_key_file`. The setting's words tell the file's
    /// own variables from those of other services.
    #[must_use]
    pub fn parse(content: &[u8], setting: &str) -> Self {
        Self::default().edited(content, setting)
    }

    /// Like [`SecretFile::parse`] for new content of this file. Only new lines are judged.
    #[must_use]
    pub fn edited(&self, content: &[u8], setting: &str) -> Self {
        let lines = Line::all_in(content);
        let mut next = Self {
            is_blank: content.is_empty(),
            ..Self::default()
        };
        // An editor may empty or delete the file before it writes the same lines again.
        if lines.is_empty() {
            next.admits.clone_from(&self.admits);
        }
        for (line, at_restart) in lines.iter().zip(Verdict::of_all(&lines, content, setting)) {
            let identity = LineIdentity::of(line);
            let kept = self.admits.get(&identity).copied().flatten();
            let admits = kept.unwrap_or(at_restart.admits());
            let known = next.admits.entry(identity).or_insert(Some(admits));
            known.take_if(|known| *known != admits);
            next.add(line, admits, at_restart);
        }
        next
    }

    fn add(&mut self, line: &Line<'_>, admits: bool, at_restart: Verdict) {
        if admits {
            self.secrets.push(Secret {
                number: line.number,
                line: line.text.into(),
                value: line.value.into(),
                is_unusual: at_restart != Verdict::Secret,
            });
        }
        let numbers = match (admits, at_restart) {
            (true, Verdict::Secret | Verdict::SecretDespiteWord) | (_, Verdict::Emptied) => return,
            (true, Verdict::SecretDespiteName) => &mut self.numbers.of_unknown_name,
            (true, Verdict::Doubtful) => &mut self.numbers.closed_by_restart,
            (false, Verdict::Doubtful) => &mut self.numbers.doubtful,
            (false, Verdict::Secret | Verdict::SecretDespiteWord | Verdict::SecretDespiteName) => {
                &mut self.numbers.opened_by_restart
            }
        };
        numbers.push(line.number);
    }

    /// Whether the file is missing or has no byte, as while an editor saves it.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.is_blank
    }

    /// Puts the [unusual](Secret::is_unusual) secrets in doubt that would break a rule of the caller. Such a line may be
    /// no secret at all, so it must not keep a process from starting.
    pub fn doubt_unusual(&mut self, breaks_rule: impl Fn(&Secret) -> bool) {
        let numbers = &mut self.numbers;
        self.secrets.retain(|secret| {
            let is_doubtful = secret.is_unusual && breaks_rule(secret);
            if is_doubtful {
                numbers.of_unknown_name.retain(|number| *number != secret.number);
                numbers.closed_by_restart.retain(|number| *number != secret.number);
                numbers.doubtful.push(secret.number);
            }
            !is_doubtful
        });
        numbers.doubtful.sort_unstable();
    }

    /// Makes the chosen [unusual](Secret::is_unusual) secrets admit nobody after any edit, for as long as their lines stay.
    pub fn keep_unusual_in_doubt(&mut self, is_chosen: impl Fn(&Secret) -> bool) {
        for secret in &self.secrets {
            if secret.is_unusual && is_chosen(secret) {
                let lines = self.admits.iter_mut().filter(|(line, _)| line.value == secret.value);
                lines.for_each(|(_, admits)| *admits = Some(false));
            }
        }
    }

    /// Names the lines in doubt, without their content. `None` if there are none.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        let lines = lines_admit(&self.numbers.doubtful)?;
        Some(format!(
            "{lines} nobody, because the text may be another setting, a placeholder or a label"
        ))
    }

    /// The warnings about the file at `path`. They name lines by number.
    #[must_use]
    pub fn warnings(&self, path: &Path) -> Vec<ConfigWarning> {
        let [of_doubts, of_guessable] = subjects(path);
        let numbers = &self.numbers;
        let says = |numbers: &[usize], rest: &str| lines_admit(numbers).map(|lines| format!("{lines} {rest}"));
        let doubts = [
            says(&numbers.closed_by_restart, "clients now, but nobody after a restart"),
            says(&numbers.opened_by_restart, "nobody now, but clients after a restart"),
            says(
                &numbers.of_unknown_name,
                "clients, although the variable may be another setting",
            ),
            self.doubt(),
        ];
        let doubts = Vec::from_iter(doubts.into_iter().flatten());
        let mut warnings = Vec::new();
        if !doubts.is_empty() {
            let remedy = "if such a line has a real secret, write only the secret, in quotes. Delete each other line, or \
                          begin it with #";
            warnings.push(ConfigWarning::new(of_doubts, doubts.join("; "), remedy).costly());
        }
        let weak = self.secrets.iter().filter(|secret| strength::is_weak(&secret.value));
        let weak = Vec::from_iter(weak.map(|secret| secret.number));
        if let Some(problem) = says(
            &weak,
            "clients with a text that may be guessed: short, words or a pattern",
        ) {
            let remedy = "delete a label, or begin it with #. To replace a secret, put it into quotes, add a line from \
                          `openssl rand -hex 32`, and delete the old line once no client sends it";
            warnings.push(ConfigWarning::new(of_guessable, problem, remedy));
        }
        warnings
    }

    /// Reports [`SecretFile::warnings`], and withdraws the earlier ones that have ended.
    pub fn report(&self, path: &Path) {
        let warnings = self.warnings(path);
        for subject in subjects(path) {
            if warnings.iter().all(|warning| warning.setting != subject) {
                ConfigWarning::withdraw(&subject);
            }
        }
        warnings.into_iter().for_each(ConfigWarning::report);
    }
}

fn subjects(path: &Path) -> [String; 2] {
    [DOUBTFUL_LINES, GUESSABLE_LINES].map(|start| format!("{start}{}", path.display()))
}

/// The start of a sentence, such as "lines 1, 3 admit". `None` without lines.
fn lines_admit(numbers: &[usize]) -> Option<String> {
    let shown = Vec::from_iter(numbers.iter().take(LINES_SHOWN).map(usize::to_string)).join(", ");
    match numbers.len() {
        0 => None,
        1 => Some(format!("line {shown} admits")),
        2..=LINES_SHOWN => Some(format!("lines {shown} admit")),
        all => Some(format!("lines {shown} and {} more admit", all - LINES_SHOWN)),
    }
}
