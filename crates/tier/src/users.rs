//! The users and their passwords.

use std::sync::Arc;

use cairn_net::security::{
    CredentialFiles, Credentials, FileContent, FileReader, Reloaded, SecretSet, read_small_text_file,
};
use parking_lot::Mutex;

use crate::config::{ConfigError, UserConfig, field};
use crate::partition::UserId;

/// Largest password file.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// The user of clients that send no name.
pub const DEFAULT_USER: &str = "default";

struct User {
    name: String,
    passwords: Reloaded<PasswordFile>,
}

/// The password file of one user.
struct PasswordFile {
    /// Position of the user in the configuration.
    at: usize,
    user: UserConfig,
    reader: Mutex<FileReader>,
    /// `None` until the file has been read.
    in_force: Mutex<Option<SecretSet>>,
}

impl PasswordFile {
    fn error(&self, passwords: &SecretSet) -> Option<ConfigError> {
        let problem = format!("{} {}", self.user.password_file.display(), passwords.problem()?);
        Some(field(format!("user[{}].password_file", self.at), problem))
    }
}

impl CredentialFiles for PasswordFile {
    type Content = FileContent;
    type Value = SecretSet;
    type Error = ConfigError;

    fn read(&self) -> Result<FileContent, ConfigError> {
        let mut reader = self.reader.lock();
        let content = reader.read(&self.user.password_file, |path| {
            read_small_text_file(path, FILE_BYTES_MAX)
        });
        reader.finish();
        Ok(content)
    }

    /// Fails only at the start. Later, a fault must not keep a removed password valid.
    fn parse(&self, content: &FileContent) -> Result<SecretSet, ConfigError> {
        let mut in_force = self.in_force.lock();
        let is_start = in_force.is_none();
        let passwords = in_force
            .take()
            .unwrap_or_default()
            .edited(content, "password", |_| false);
        if is_start && let Some(error) = self.error(&passwords) {
            return Err(error);
        }
        passwords.report(&self.user.password_file);
        Ok(in_force.insert(passwords).clone())
    }

    fn describe(&self, passwords: &SecretSet) -> String {
        format!(
            "passwords of user {}; number of passwords: {}",
            self.user.name,
            passwords.count()
        )
    }

    fn refused_parts(&self, passwords: &SecretSet) -> Vec<String> {
        self.error(passwords).iter().map(ToString::to_string).collect()
    }

    fn blank_files(&self, content: &FileContent) -> usize {
        usize::from(content.as_deref().unwrap_or_default().is_empty())
    }
}

/// The password with which a connection was admitted.
pub struct Login {
    user: UserId,
    password: Box<[u8]>,
    /// The passwords with which it was last compared.
    compared: Option<Arc<SecretSet>>,
}

impl Login {
    /// The login of a user whose password was right.
    pub fn new(user: UserId, password: &[u8]) -> Self {
        Self {
            user,
            password: password.into(),
            compared: None,
        }
    }

    /// Whether the user's file still has the password.
    pub fn is_valid(&mut self, users: &Users) -> bool {
        let Some(user) = users.users.get(usize::from(self.user)) else {
            return true;
        };
        let passwords = user.passwords.current();
        if !(self.compared.as_ref()).is_some_and(|compared| Arc::ptr_eq(compared, &passwords)) {
            self.compared = passwords.matches(&self.password).then(|| Arc::clone(&passwords));
        }
        self.compared.is_some()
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
            let passwords = Reloaded::load(PasswordFile {
                at,
                user: user.clone(),
                reader: Mutex::default(),
                in_force: Mutex::default(),
            })?;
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
        let found = self.users[user].passwords.current().matches(password);
        found.then(|| UserId::try_from(user).ok())?
    }

    /// The name and the password with which siblings admit a user; `None` if siblings need no password.
    pub fn credentials(&self, user: UserId) -> Option<(String, Box<[u8]>)> {
        let user = self.users.get(usize::from(user))?;
        Some((user.name.clone(), user.passwords.current().to_send()?.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const PASSWORD: &str = "0123456789abcdef0123456789abcdef";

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
            "short-canary",
            "PASSWORD=${tier_canary_1}",
            &format!("{PASSWORD}\n").repeat(9),
        ] {
            let Err(error) = Users::load(&[user(dir.path(), "a", text)], &Credentials::default()) else {
                panic!("{text} was accepted");
            };
            let error = error.to_string();
            assert!(
                error.contains("user[0].password_file") && !error.contains("canary"),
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
    fn removed_password_admits_nobody_and_opens_no_label() {
        const LABEL: &str = "engines-of-the-research-team";
        for left in [
            Some(""),
            Some(LABEL),
            Some("short"),
            Some(&format!("#{PASSWORD}")),
            None,
        ] {
            let dir = tempfile::tempdir().unwrap();
            let credentials = Credentials::default();
            let configured = [user(dir.path(), "a", &format!("{LABEL}\n{PASSWORD}"))];
            let users = Users::load(&configured, &credentials).unwrap();
            match left {
                Some(text) => std::fs::write(&configured[0].password_file, text).unwrap(),
                None => std::fs::remove_file(&configured[0].password_file).unwrap(),
            }
            users.users[0].passwords.read_again();
            for password in [PASSWORD, LABEL, "short", ""] {
                assert_eq!(users.authenticate(b"a", password.as_bytes()), None, "{left:?}");
            }
            assert_eq!((users.anonymous(), credentials.refused().len()), (None, 1));
            assert_eq!(&*users.credentials(0).unwrap().1, PASSWORD.as_bytes());
        }
    }

    #[test]
    fn without_users_everybody_is_the_default_user() {
        let users = Users::load(&[], &Credentials::default()).unwrap();
        assert_eq!(users.anonymous(), Some(0));
        assert_eq!(users.names(), ["default"]);
        assert!(users.credentials(0).is_none());
    }
}
