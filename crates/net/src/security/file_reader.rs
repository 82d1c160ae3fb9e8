//! Reads files with secrets again and again.

use std::collections::HashMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The content of a file, or the error message.
pub type FileContent = Result<Vec<u8>, String>;

/// Reads the files in passes. The earlier content of an unreadable file is used only if the file provably hasn't
/// changed: a process without free file descriptors must not lock out clients, and a pipe can be read only once.
#[derive(Default)]
pub struct FileReader {
    /// The results of the previous pass; `None` at the process's start.
    earlier: Option<HashMap<PathBuf, (Version, Vec<u8>)>>,
    found: HashMap<PathBuf, (Version, Vec<u8>)>,
}

/// Differs after every change of a file or of its permissions.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: (u64, u64),
    /// Size and time of the last change; `None` for pipes.
    change: Option<(u64, i64, i64)>,
}

impl Version {
    fn of(file: &Metadata) -> Self {
        Self {
            inode: (file.dev(), file.ino()),
            change: file.is_file().then(|| (file.len(), file.ctime(), file.ctime_nsec())),
        }
    }
}

impl FileReader {
    /// Ends this pass, and forgets the files that the pass didn't need.
    pub fn finish(&mut self) {
        self.earlier = Some(std::mem::take(&mut self.found));
    }

    /// The content of a file, obtained with `read`.
    ///
    /// # Errors
    /// What is wrong with the file. The text follows the file's name.
    pub fn read(&mut self, path: &Path, read: impl FnOnce(&Path) -> FileContent) -> FileContent {
        if let Some((_, content)) = self.found.get(path) {
            return Ok(content.clone());
        }
        let file = std::fs::metadata(path).map_err(|error| format!("can't be read: {error}"))?;
        let version = Version::of(&file);
        let content = match &self.earlier {
            None => read(path),
            Some(earlier) => {
                // Opening a pipe could block for ever, and so hold up all later changes.
                let content = match file.is_file() {
                    true => read(path),
                    false => Err("isn't a regular file; replace it by one".into()),
                };
                let unchanged = earlier.get(path).filter(|(known, _)| *known == version);
                content.or_else(|problem| unchanged.map(|(_, content)| content.clone()).ok_or(problem))
            }
        }?;
        self.found.insert(path.to_owned(), (version, content.clone()));
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_counts_only_while_it_is_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut reader = FileReader::default();
        let mut look = |content: FileContent| {
            let content = reader.read(file.path(), |_| content);
            reader.finish();
            content.ok()
        };
        assert_eq!(look(Ok(vec![1])), Some(vec![1]));
        assert_eq!(look(Err("too many open files".into())), Some(vec![1]));
        std::fs::write(file.path(), "other").unwrap();
        assert_eq!(look(Err("too many open files".into())), None);
    }
}
