//! The token files of [`Security`]. They are read together, but a fault of one file doesn't hold up the others.

#[cfg(test)]
mod tests;

use std::path::PathBuf;

use parking_lot::Mutex;
use tonic::metadata::{Ascii, MetadataValue};

use super::{
    Caller, CredentialFiles, FILE_BYTES_MAX, FileContent, FileReader, Secret, SecretFile, SecretSet, Security,
    SecurityError, read_small_text_file,
};

/// A value for each token file that is set, in the order of [`Caller::ALL`].
type ByCaller<T> = [Option<T>; Caller::ALL.len()];

/// The token files of a process.
pub(super) struct TokenFiles {
    paths: ByCaller<PathBuf>,
    /// Who the process is.
    caller: Caller,
    reader: Mutex<FileReader>,
    /// `None` until the files have been read.
    in_force: Mutex<Option<ByCaller<SecretSet>>>,
}

/// The tokens in force.
pub(super) struct Tokens {
    sets: ByCaller<SecretSet>,
    /// The `authorization` header that this process sends.
    pub(super) header: Option<MetadataValue<Ascii>>,
    /// Why the process wouldn't start with these files.
    problems: Vec<String>,
}

impl Tokens {
    /// `None` only if the setting is absent. A file that has lost its last token admits nobody, and is still required.
    pub(super) fn of(&self, caller: Caller) -> Option<&SecretSet> {
        self.sets[caller as usize].as_ref()
    }

    /// The number of tokens in each file.
    pub(super) fn counts(&self) -> Vec<(&'static str, usize)> {
        let count = |caller: Caller| Some((caller.setting(), self.of(caller)?.count()));
        Caller::ALL.into_iter().filter_map(count).collect()
    }
}

impl TokenFiles {
    pub(super) fn new(security: &Security, caller: Caller) -> Self {
        Self {
            paths: Caller::ALL.map(|of| security.token_file(of).map(PathBuf::from)),
            caller,
            reader: Mutex::default(),
            in_force: Mutex::default(),
        }
    }

    /// Whether the settings name any token file.
    pub(super) fn are_named(&self) -> bool {
        self.paths.iter().any(Option::is_some)
    }

    /// The tokens that follow from `contents`, and the faults of the files.
    fn edited(
        &self,
        before: &ByCaller<SecretSet>,
        contents: &ByCaller<FileContent>,
    ) -> (ByCaller<SecretSet>, Vec<SecurityError>) {
        let unread = SecretSet::default();
        let before = |of: Caller| before[of as usize].as_ref().unwrap_or(&unread);
        let parse = |content: &FileContent| SecretFile::parse(content.as_deref().unwrap_or_default());
        let listed = contents.each_ref().map(|content| content.as_ref().map(parse));
        // On an index node, a token in two files would give the callers of one the rights of the other.
        let rival = |of: Caller, token: &Secret| {
            let claims = |file: &SecretFile| {
                let mut theirs = file.secrets.iter();
                theirs.any(|theirs| theirs.matches(token.value()) || token.matches(theirs.value()))
            };
            let is_rival = |other: &Caller| {
                let file = listed[*other as usize].as_ref();
                self.caller == Caller::IndexNode && *other != of && file.is_some_and(claims)
            };
            Caller::ALL.into_iter().find(is_rival)
        };
        let mut errors = Vec::new();
        let sets = Caller::ALL.map(|of| {
            let path = self.paths[of as usize].as_ref()?;
            let content = contents[of as usize].as_ref()?;
            let set = before(of).edited(content, "token", |token| rival(of, token).is_some());
            errors.extend(set.problem().map(|problem| SecurityError::Content {
                setting: of.setting(),
                path: path.clone(),
                problem: problem.to_owned(),
            }));
            let tokens = listed[of as usize].iter().flat_map(|file| &file.secrets);
            let mut withheld = tokens.filter(|token| !set.has(token));
            let other = withheld.find_map(|token| rival(of, token));
            errors.extend(other.map(|other| shared_token(of, other)));
            Some(set)
        });
        (sets, errors)
    }
}

impl CredentialFiles for TokenFiles {
    type Content = ByCaller<FileContent>;
    type Value = Tokens;
    type Error = SecurityError;

    fn read(&self) -> Result<Self::Content, SecurityError> {
        let mut reader = self.reader.lock();
        let mut read = |path: &PathBuf| reader.read(path, |path| read_small_text_file(path, FILE_BYTES_MAX));
        let contents = self.paths.each_ref().map(|path| path.as_ref().map(&mut read));
        reader.finish();
        Ok(contents)
    }

    /// Fails only at the start. Later, a fault must not keep a removed token valid.
    fn parse(&self, contents: &Self::Content) -> Result<Tokens, SecurityError> {
        let mut in_force = self.in_force.lock();
        let is_start = in_force.is_none();
        let (sets, mut errors) = self.edited(&in_force.take().unwrap_or_default(), contents);
        if is_start && !errors.is_empty() {
            return Err(errors.remove(0));
        }
        for (set, path) in sets.iter().flatten().zip(self.paths.iter().flatten()) {
            set.report(path);
        }
        let own = |caller: Caller| sets[caller as usize].as_ref();
        let sent = own(self.caller).or(own(Caller::IndexNode));
        let mut problems = Vec::from_iter(errors.iter().map(SecurityError::to_string));
        problems.dedup();
        Ok(Tokens {
            header: sent.and_then(SecretSet::to_send).and_then(header),
            sets: in_force.insert(sets).clone(),
            problems,
        })
    }

    fn describe(&self, tokens: &Tokens) -> String {
        format!("tokens; number of tokens: {:?}", tokens.counts())
    }

    fn refused_parts(&self, tokens: &Tokens) -> Vec<String> {
        tokens.problems.clone()
    }

    fn blank_files(&self, contents: &Self::Content) -> usize {
        let is_blank = |content: &&FileContent| content.as_deref().unwrap_or_default().is_empty();
        contents.iter().flatten().filter(is_blank).count()
    }
}

fn shared_token(one: Caller, other: Caller) -> SecurityError {
    let mut callers = [one, other];
    callers.sort_by_key(|caller| *caller as usize);
    SecurityError::SharedToken {
        setting: callers[1].setting(),
        other: callers[0].setting(),
    }
}

fn header(token: &[u8]) -> Option<MetadataValue<Ascii>> {
    let mut value = MetadataValue::try_from([&b"Bearer "[..], token].concat()).ok()?;
    value.set_sensitive(true);
    Some(value)
}
