//! The users and their passwords.

use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{CredentialFiles, Credentials, Reloaded, Secret, SecretFile, read_text_file};

use crate::config::{ConfigError, UserConfig, field};
use crate::partition::UserId;

/// Shortest accepted password. 16 random characters can't be guessed over the network.
const PASSWORD_BYTES_MIN: usize = 16;
/// Maximum number of passwords of a user. A rotation needs two.
const PASSWORDS_MAX: usize = 8;
/// Largest password file.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// The user of clients that send no name.
pub const DEFAULT_USER: &str = "default";

type Passwords = Vec<Secret>;

struct User {
    name: String,
    passwords: Reloaded<PasswordFile>,
}

/// The password file of one user.
struct PasswordFile {
    /// Position of the user in the configuration.
    at: usize,
    user: UserConfig,
}

impl CredentialFiles for PasswordFile {
    type Content = Passwords;
    type Value = Passwords;
    type Error = ConfigError;

    fn read(&self) -> Result<Passwords, ConfigError> {
        read(&self.user.password_file).map_err(|problem| field(format!("user[{}].password_file", self.at), problem))
    }

    fn parse(&self, passwords: &Passwords) -> Result<Passwords, ConfigError> {
        Ok(passwords.clone())
    }

    fn describe(&self, passwords: &Passwords) -> String {
        format!(
            "passwords of user {}; number of passwords: {}",
            self.user.name,
            passwords.len()
        )
    }
}

/// All users. Without configured users, everybody is the user `default`.
pub struct Users {
    users: Vec<User>,
}

impl Users {
    /// Reads the passwords, and again when the files change, as long as `credentials` are watched.
    ///
    /// # Errors
    /// Names the user whose file can't be used.
    pub fn load(configured: &[UserConfig], credentials: &Credentials) -> Result<Arc<Self>, ConfigError> {
        let load = |(at, user): (usize, &UserConfig)| {
            let passwords = Reloaded::load(PasswordFile { at, user: user.clone() })?;
            credentials.watch_files(&passwords);
            Ok(User {
                name: user.name.clone(),
                passwords,
            })
        };
        let users = configured
            .iter()
            .enumerate()
            .map(load)
            .collect::<Result<_, ConfigError>>()?;
        Ok(Arc::new(Self { users }))
    }

    /// The names by [`UserId`].
    pub fn names(&self) -> Vec<String> {
        if self.users.is_empty() {
            return vec![DEFAULT_USER.to_owned()];
        }
        self.users.iter().map(|user| user.name.clone()).collect()
    }

    /// Number of users.
    pub fn count(&self) -> usize {
        self.users.len().max(1)
    }

    /// The user of clients that haven't authenticated, if that is permitted.
    pub fn anonymous(&self) -> Option<UserId> {
        self.users.is_empty().then_some(0)
    }

    /// Checks a name and a password.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<UserId> {
        let user = self.users.iter().position(|user| user.name.as_bytes() == name)?;
        let passwords = self.users[user].passwords.current();
        // Compares all passwords, so that the time doesn't reveal which password is similar.
        let found = passwords
            .iter()
            .fold(false, |found, known| found | known.matches(password));
        found.then(|| UserId::try_from(user).ok())?
    }

    /// The name and the password with which siblings admit a user; `None` if siblings need no password.
    pub fn credentials(&self, user: UserId) -> Option<(String, Box<[u8]>)> {
        let user = self.users.get(usize::from(user))?;
        Some((user.name.clone(), user.passwords.current().first()?.line().into()))
    }
}

/// Reads a password file, and warns of lines in doubt. The error doesn't show the content.
fn read(path: &Path) -> Result<Passwords, String> {
    let failed = |error: std::io::Error| format!("can't read {}: {error}", path.display());
    if std::fs::metadata(path).map_err(failed)?.len() > FILE_BYTES_MAX {
        return Err(format!(
            "{} has more than 64 KiB; it isn't a password file",
            path.display()
        ));
    }
    let content = read_text_file(path).map_err(failed)?;
    let is_long = |password: &[u8]| password.len() >= PASSWORD_BYTES_MIN;
    let file = SecretFile::parse(&content, "password_file");
    let passwords = file.secrets.iter().cloned();
    let passwords: Passwords = passwords.map(|password| password.or_whole_line(is_long)).collect();
    if let Some(doubt) = file.doubt().filter(|_| passwords.is_empty()) {
        return Err(format!(
            "{} has no password: {doubt}; write a random one, in quotes if it has other signs than - and _",
            path.display()
        ));
    }
    if passwords.is_empty() || passwords.len() > PASSWORDS_MAX {
        return Err(format!(
            "{} has {} passwords; write one, or up to {PASSWORDS_MAX} during a rotation, one a line, in quotes if it begins with #",
            path.display(),
            passwords.len()
        ));
    }
    if !passwords.iter().all(|password| is_long(password.value())) {
        return Err(format!(
            "{} has a password of less than {PASSWORD_BYTES_MIN} characters; use random ones, such as those of `openssl rand -hex 32`",
            path.display()
        ));
    }
    file.report(path);
    Ok(passwords)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "0123456789abcdef0123";

    fn user(dir: &Path, name: &str, text: &str) -> UserConfig {
        let password_file = dir.join(name);
        std::fs::write(&password_file, text).unwrap();
        UserConfig {
            name: name.to_owned(),
            password_file,
            memory_mib: None,
        }
    }

    #[test]
    fn only_the_right_password_admits_a_user() {
        let dir = tempfile::tempdir().unwrap();
        let configured = [
            user(dir.path(), "default", &format!("{PASSWORD}\n")),
            user(dir.path(), "b", &format!("another-{PASSWORD}\r\n\nsecond-{PASSWORD}")),
        ];
        let users = Users::load(&configured, &Credentials::default()).unwrap();
        assert_eq!(users.authenticate(b"default", PASSWORD.as_bytes()), Some(0));
        assert_eq!(
            users.authenticate(b"b", format!("second-{PASSWORD}").as_bytes()),
            Some(1)
        );
        for (name, password) in [
            ("b", PASSWORD),
            ("c", PASSWORD),
            ("default", ""),
            ("default", &PASSWORD[1..]),
            ("default", &PASSWORD.repeat(2)),
        ] {
            assert_eq!(
                users.authenticate(name.as_bytes(), password.as_bytes()),
                None,
                "{name} {password}"
            );
        }
        assert_eq!(users.anonymous(), None);
        assert_eq!(users.credentials(0).unwrap().0, "default");
    }

    #[test]
    fn comment_and_other_setting_admit_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let revoked = format!("#old-{PASSWORD}");
        let url = "redis://tier.example:6379";
        let configured = [user(
            dir.path(),
            "a",
            &format!("{revoked}\n'{PASSWORD}' # engines\nURL={url}"),
        )];
        let users = Users::load(&configured, &Credentials::default()).unwrap();
        assert_eq!(users.authenticate(b"a", PASSWORD.as_bytes()), Some(0));
        assert_eq!(users.authenticate(b"a", revoked.as_bytes()), None);
        assert_eq!(users.authenticate(b"a", url.as_bytes()), None);
    }

    #[test]
    fn invalid_files_are_reported_without_their_content() {
        let dir = tempfile::tempdir().unwrap();
        for text in [
            "",
            "short-secret",
            "PASSWORD=${tier_secret_1}",
            &format!("{PASSWORD}\n").repeat(9),
        ] {
            let Err(error) = Users::load(&[user(dir.path(), "a", text)], &Credentials::default()) else {
                panic!("{text} was accepted");
            };
            let error = error.to_string();
            assert!(
                error.contains("user[0].password_file") && !error.contains("secret"),
                "{error}"
            );
        }
        let missing = UserConfig {
            password_file: dir.path().join("none"),
            ..user(dir.path(), "a", PASSWORD)
        };
        assert!(Users::load(&[missing], &Credentials::default()).is_err());
    }

    #[test]
    fn without_users_everybody_is_the_default_user() {
        let users = Users::load(&[], &Credentials::default()).unwrap();
        assert_eq!(users.anonymous(), Some(0));
        assert_eq!(users.names(), ["default"]);
        assert!(users.credentials(0).is_none());
    }
}
