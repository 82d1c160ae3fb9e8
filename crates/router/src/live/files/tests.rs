//! Edits the files of a router's tenants.

use super::*;
use crate::access::tenants::Tenants;
use crate::config::tenant::KEYS_MAX;
use crate::error::ApiError;
use crate::headers::API_KEY;

/// The settings of a router that follows its files.
pub(super) struct Router {
    pub live: Arc<Live>,
    pub source: FileSource,
}

impl Router {
    pub(super) fn start(config: Config, credentials: &Credentials) -> Result<Self, String> {
        let live = Arc::new(Live::new(config.clone()));
        let source = FileSource::open(&live, &config, credentials)?;
        Ok(Self { live, source })
    }
}

impl std::ops::Deref for Router {
    type Target = Tenants;

    fn deref(&self) -> &Tenants {
        &self.live.tenants
    }
}

/// A valid key that ends with `text`.
fn long(text: &str) -> String {
    format!("{text:0>32}")
}

/// A tenant with one API key.
fn tenant(dir: &Path, name: &str) -> TenantConfig {
    let path = dir.join(name);
    std::fs::write(&path, long(&format!("key-of-{name}"))).unwrap();
    TenantConfig::new(name, path)
}

/// The salt and the tenant's name.
fn salt(tenants: &Router, key: &str, salt: Option<&str>) -> Result<(String, String), ApiError> {
    let mut headers = http::HeaderMap::new();
    headers.insert("authorization", format!("Bearer {}", long(key)).parse().unwrap());
    let (salt, tenant) = tenants.salt(&headers, salt)?;
    Ok((salt, tenant.unwrap().name.clone()))
}

fn load(configured: &[TenantConfig]) -> Result<Router, String> {
    let config = Config {
        tenant: configured.to_vec(),
        ..Config::default()
    };
    Router::start(config, &Credentials::default())
}

fn read_again(tenants: &Router) {
    tenants.source.0.read_again();
}

#[test]
fn invalid_list_adds_no_tenant_but_removes_those_that_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tenants.toml");
    let [a, b, c] = ["a", "b", "c"].map(|name| {
        let key_file = tenant(dir.path(), name).api_key_file;
        format!(
            "[[tenant]]\r\nname = '{name}'\r\napi_key_file = '{}'\r\n",
            key_file.display()
        )
    });
    std::fs::write(&path, "").unwrap();
    let credentials = Credentials::default();
    let config = Config {
        tenant: vec![tenant(dir.path(), "a")],
        tenants_file: path.display().to_string(),
        ..Config::default()
    };
    let tenants = Router::start(config, &credentials).unwrap();
    let known_with = |text: &str| {
        std::fs::write(&path, text).unwrap();
        read_again(&tenants);
        let is_known = |name: &char| salt(&tenants, &format!("key-of-{name}"), None).is_ok();
        (
            "abc".chars().filter(is_known).collect::<String>(),
            credentials.refused().len(),
        )
    };
    for (text, known, refused) in [
        (format!("{b}{c}wieght = 2"), "ab", 1),
        (format!("{c}{}", b.trim_end().trim_end_matches('\'')), "ab", 1),
        ("[[tenant".to_owned(), "ab", 1),
        (format!("{c}wieght = 2"), "a", 1),
        (format!("{c}[[tenant\n{}", b.replace("api", "# api")), "a", 1),
        (format!("{}[[", b.replace("file = ", "file = 'new' # was ")), "a", 1),
        (format!("{c}{a}"), "ac", 1),
        (format!("{c}weight = 2"), "ac", 0),
        (String::new(), "a", 0),
    ] {
        assert_eq!(known_with(&format!("\u{feff}{b}")), ("ab".into(), 0));
        assert_eq!(known_with(&text), (known.into(), refused), "{text}");
    }
}

#[test]
fn keys_follow_their_file_while_the_secret_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let secret = tenant(dir.path(), "secret").api_key_file;
    let configured = [TenantConfig {
        secret_file: Some(secret.clone()),
        ..tenant(dir.path(), "a")
    }];
    let tenants = load(&configured).unwrap();
    let before = salt(&tenants, "key-of-a", None).unwrap();
    std::fs::remove_file(secret).unwrap();
    std::fs::write(dir.path().join("a"), long("new-key")).unwrap();
    read_again(&tenants);
    assert!(salt(&tenants, "key-of-a", None).is_err());
    assert_eq!(salt(&tenants, "new-key", None).unwrap(), before);
}

#[test]
fn two_tenants_never_get_the_same_salt() {
    let dir = tempfile::tempdir().unwrap();
    let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
    let tenants = load(&configured).unwrap();
    let salt = |key: &str, client_salt: Option<&str>| salt(&tenants, key, client_salt);
    let a = salt("key-of-a", Some("s")).unwrap();
    assert_eq!(a, salt("key-of-a", Some("s")).unwrap());
    assert_eq!(a.1, "a");
    assert_ne!(a, salt("key-of-b", Some("s")).unwrap());
    assert_ne!(a, salt("key-of-a", None).unwrap());
    assert_eq!(salt("key-of-c", None).unwrap_err().code, "invalid_api_key");
    let mut headers = http::HeaderMap::new();
    headers.insert("authorization", "bearer another".parse().unwrap());
    headers.insert(API_KEY, long("key-of-a").parse().unwrap());
    assert_eq!(
        tenants.salt(&headers, Some("s")).unwrap().0,
        a.0,
        "a client of Anthropic's API"
    );
    let (salt, tenant) = Tenants::default().salt(&http::HeaderMap::new(), Some("s")).unwrap();
    assert_eq!((salt.as_str(), tenant.is_none()), ("s", true));
}

#[test]
fn both_keys_of_a_rotation_have_the_same_salt() {
    let dir = tempfile::tempdir().unwrap();
    let configured = [tenant(dir.path(), "a")];
    let tenants = load(&configured).unwrap();
    let write = |text: &str| {
        let lines = Vec::from_iter(text.lines().map(long));
        std::fs::write(dir.path().join("a"), lines.join("\n")).unwrap();
        read_again(&tenants);
    };
    let before = salt(&tenants, "key-of-a", None).unwrap();
    write("key-of-a\nnew-key");
    assert_eq!(salt(&tenants, "key-of-a", None).unwrap(), before);
    assert_eq!(salt(&tenants, "new-key", None).unwrap(), before);
    write("new-key");
    assert_eq!(salt(&tenants, "key-of-a", None).unwrap_err().code, "invalid_api_key");
    salt(&tenants, "new-key", None).unwrap();
    write(&format!("{}new-key", "key\n".repeat(KEYS_MAX)));
    salt(&tenants, "new-key", None).unwrap();
    write(&"key\n".repeat(KEYS_MAX + 1));
    assert!(salt(&tenants, "new-key", None).is_err() && salt(&tenants, "key", None).is_err());
}

#[test]
fn key_in_two_files_stays_with_the_tenant_that_had_it() {
    let dir = tempfile::tempdir().unwrap();
    let configured = ["a", "b"].map(|name| tenant(dir.path(), name));
    let tenants = load(&configured).unwrap();
    std::fs::write(dir.path().join("b"), long("key-of-a")).unwrap();
    read_again(&tenants);
    assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "a");
    assert!(salt(&tenants, "key-of-b", None).is_err());
    // The key is free once the first tenant has another key.
    std::fs::write(dir.path().join("a"), long("new-key")).unwrap();
    read_again(&tenants);
    assert_eq!(salt(&tenants, "key-of-a", None).unwrap().1, "b");
    assert!(load(&[configured[0].clone(), configured[0].clone()]).is_err());
}

#[test]
fn only_the_listed_keys_admit_a_client() {
    let dir = tempfile::tempdir().unwrap();
    let configured = [tenant(dir.path(), "a")];
    let [old, first, second, other] = ["old", "first", "second", "other"].map(long);
    let text = format!("Research\n#{old}\n{first} # alice\nAPI_KEY=\"{second}\"\nAPI_KEY=\nHF_TOKEN={other}\n");
    std::fs::write(&configured[0].api_key_file, text).unwrap();
    let tenants = load(&configured).unwrap();
    for key in ["first", "second", &format!("API_KEY=\"{second}\"")] {
        salt(&tenants, key, None).unwrap();
    }
    for other in ["old", &format!("#{old}"), "other", &format!("HF_TOKEN={other}")] {
        assert!(salt(&tenants, other, None).is_err(), "{other}");
    }
}

#[test]
fn revoked_tenant_lets_a_router_start_unlike_a_lost_mount() {
    let dir = tempfile::tempdir().unwrap();
    let mut configured = ["kept", "emptied", "commented", "deleted"].map(|name| tenant(dir.path(), name));
    std::fs::write(&configured[1].api_key_file, "").unwrap();
    std::fs::write(&configured[2].api_key_file, "#key-of-commented").unwrap();
    std::fs::remove_file(&configured[3].api_key_file).unwrap();
    configured[3].secret_file = Some(dir.path().join("deleted.secret"));
    let tenants = load(&configured).unwrap();
    assert_eq!(tenants.all().len(), 1);
    assert_eq!(tenants.source.tolerated_problems().len(), 3);
    assert!(load(&configured[1..]).unwrap().are_required());
    configured[3].api_key_file = dir.path().join("mount/key");
    assert!(load(&configured).is_err());
}
