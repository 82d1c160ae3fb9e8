//! Files, settings and numbers of tests.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The path in an environment variable, such as `CAIRN_DATA`. Panics without it, so the test must be an ignored one.
#[track_caller]
pub fn fixture(variable: &str) -> PathBuf {
    let path = std::env::var_os(variable);
    path.unwrap_or_else(|| panic!("this test needs {variable}")).into()
}

/// A size or seed that an environment variable changes for longer runs.
pub fn env_or<T: FromStr<Err: Debug>>(variable: &str, default: T) -> T {
    std::env::var(variable).map_or(default, |text| text.parse().expect(variable))
}

/// Writes a file and returns its path, for use in arguments and configurations.
pub fn write_file(folder: impl AsRef<Path>, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = folder.as_ref().join(name);
    std::fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Copies a directory with its subdirectories. A running process may remove files meanwhile.
pub fn copy_dir(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    std::fs::create_dir_all(&to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.as_ref().join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(entry.path(), target);
        } else if let Err(error) = std::fs::copy(entry.path(), target) {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        }
    }
}

/// Asserts that a file has this content. `CAIRN_BLESS=1` rewrites it. Relative paths start at the tested crate.
#[track_caller]
pub fn golden(path: impl AsRef<Path>, actual: impl AsRef<[u8]>) {
    let (path, actual) = (path.as_ref(), actual.as_ref());
    if env_or("CAIRN_BLESS", 0) == 1 {
        std::fs::write(path, actual).unwrap();
    }
    let expected = std::fs::read(path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let [now, before] = [actual, &expected].map(String::from_utf8_lossy);
    for (line, (now, before)) in (1..).zip(now.lines().zip(before.lines())) {
        assert_eq!(now, before, "line {line} of {path:?}; CAIRN_BLESS=1 rewrites it");
    }
    assert!(actual == expected, "{path:?} differs; CAIRN_BLESS=1 rewrites it");
}
