//! Makes versions from files, and reads stored ones.

use cairn_testkit::damage;

use super::*;
use crate::access::tenants::derived_secret;
use crate::config::tenant::hash;

fn key(number: u8) -> String {
    format!("4f9c2b7a1d3e5f60a8b1c7d2e9f305{number:02}")
}

/// The next keys, for tenants with a name, their keys and whether they share a secret.
fn next(before: &Keys, tenants: &[(&str, &[u8], bool)]) -> Result<(Keys, Vec<Vec<u8>>), String> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("secret"), "shared\n").unwrap();
    let sections = Vec::from_iter(tenants.iter().map(|(name, keys, shares)| {
        std::fs::write(
            dir.path().join(name),
            Vec::from_iter(keys.iter().copied().map(key)).join("\r\n"),
        )
        .unwrap();
        TenantConfig {
            secret_file: shares.then(|| "secret".into()),
            ..TenantConfig::new(name, name.into())
        }
    }));
    let keys = Keys::decode(&Keys::read(&sections, dir.path(), before)?.encode())?;
    let secrets = keys
        .tenants_of(&sections)
        .into_iter()
        .map(|tenant| tenant.secret)
        .collect();
    Ok((keys, secrets))
}

#[test]
fn secret_outlasts_rotations_but_not_its_tenant() {
    let (empty, _) = next(&Keys::default(), &[]).unwrap();
    let (first, of_files) = next(&empty, &[("a", &[2, 1], false)]).unwrap();
    assert_eq!(of_files, [derived_secret(key(2).as_bytes())]);
    let (revoked, secrets) = next(&first, &[("a", &[], false)]).unwrap();
    assert!(secrets.is_empty());
    let (rotated, secrets) = next(&revoked, &[("a", &[3], false)]).unwrap();
    assert_eq!(secrets, of_files);

    let (deleted, _) = next(&rotated, &[]).unwrap();
    assert!(deleted.had_tenants && !empty.had_tenants);
    assert_ne!(next(&deleted, &[("a", &[2, 1], false)]).unwrap().1, of_files);
    assert!(!String::from_utf8(first.encode()).unwrap().contains(&key(1)));
}

#[test]
fn tenant_that_drops_its_secret_file_shares_no_more() {
    let (sharing, secrets) = next(&Keys::default(), &[("a", &[1], true), ("b", &[2], true)]).unwrap();
    assert_eq!(secrets, [b"shared", b"shared"]);
    let (_, secrets) = next(&sharing, &[("a", &[1], true), ("b", &[2], false)]).unwrap();
    assert_ne!(secrets[0], secrets[1]);
}

#[test]
fn rollback_ends_a_shared_secret() {
    let (sharing, _) = next(&Keys::default(), &[("a", &[1], true), ("b", &[2], true)]).unwrap();
    let separate = ["a", "b"].map(|name| TenantConfig::new(name, name.into()));
    let present = separate.clone().map(|tenant| TenantConfig {
        secret_file: Some("secret".into()),
        ..tenant
    });
    for (restored, shares) in [(&separate, false), (&present, true)] {
        let tenants = sharing.kept_for(&present, restored).tenants_of(restored);
        assert_eq!(tenants[0].secret == tenants[1].secret, shares);
    }
}

#[test]
fn name_with_only_new_keys_gets_no_secret_of_a_backup() {
    let (backup, _) = next(&Keys::default(), &[("a", &[1], false), ("b", &[2], false)]).unwrap();
    let (mut latest, _) = next(&backup, &[("a", &[1, 3], false), ("b", &[4], false)]).unwrap();
    latest.distrust(&backup);
    assert_eq!(
        ["a", "b"].map(|name| latest.secret_differs(&backup, name)),
        [false, true]
    );
}

#[test]
fn key_has_one_tenant_and_a_tenant_few_keys() {
    let problem = |tenants| next(&Keys::default(), tenants).err().unwrap();
    assert!(problem(&[("a", &[1], false), ("b", &[2, 1], false)]).contains("tenant a has the same key"));
    assert!(problem(&[("a", &[1, 2, 3, 4, 5, 6, 7, 8, 9], false)]).contains("at most 8"));
}

#[test]
fn refused_version_and_rollback_bring_no_key_back() {
    let (mut old, _) = next(&Keys::default(), &[("a", &[1, 2], false), ("b", &[3], false)]).unwrap();
    let (new, _) = next(&old, &[("a", &[2, 3, 4], false)]).unwrap();
    let rolled_back = new.kept_for(&[], &["a", "b"].map(|name| TenantConfig::new(name, name.into())));
    assert_eq!([rolled_back.count("a"), rolled_back.count("b")], [3, 0]);
    old.revoke_by(&new);
    assert_eq!([old.count("a"), old.count("b")], [1, 0]);
}

#[test]
fn revoked_key_is_remembered_but_not_one_that_moves() {
    let (first, _) = next(&Keys::default(), &[("a", &[1, 2], false)]).unwrap();
    let (mut second, _) = next(&first, &[("b", &[2], false)]).unwrap();
    second.remember_revoked(&first, &[]);
    let stored = second.encode();
    assert!(first.encode().starts_with(br#"{"format":1,"#) && stored.starts_with(br#"{"format":2,"#));

    let (mut stale, _) = next(
        &Keys::decode(&stored).unwrap(),
        &[("a", &[2], false), ("c", &[1], false)],
    )
    .unwrap();
    assert_eq!(stale.revived(), [("c", hash(key(1).as_bytes()))]);
    stale.readmit("c");
    assert!(stale.revived().is_empty());

    let mut backup = first;
    backup.revoke(&second.some_fingerprints(10).revoked);
    assert_eq!(backup.count("a"), 1);
}

#[test]
fn hash_keeps_the_secret_of_a_key_file_unless_it_gives_it_away() {
    let dir = tempfile::tempdir().unwrap();
    for (length, is_kept) in [(64, true), (65, false)] {
        let key = "7".repeat(length);
        std::fs::write(dir.path().join("k"), &key).unwrap();
        let before = Keys::read(&[TenantConfig::new("a", "k".into())], dir.path(), &Keys::default()).unwrap();
        let entry = crate::config::key_entry("ci", &key).unwrap();
        let hashed: TenantConfig = toml::from_str(&format!("name = 'a'\n[keys]\n{entry}")).unwrap();
        let after = Keys::read(&[hashed], Path::new("/nowhere"), &before).unwrap();
        assert_eq!(after.secret_differs(&before, "a"), !is_kept);
        assert!(after.beyond(&before, "a").is_empty() && after.count("a") == 1);
    }
}

#[test]
fn invalid_sections_are_named() {
    let tenant = "[[tenant]]\nname = 'a'\napi_key_file = 'k'\n";
    for (text, field) in [
        (format!("{tenant}{tenant}"), "tenant[1].name"),
        ("[[tenant]]\nname = 'a'".into(), "tenant[0].api_key_file"),
        (format!("{tenant}keys.ci = 'a-key-by-mistake'"), "tenant[0].keys"),
        (
            format!("{tenant}keys.ci = 'sha256:{}'", hex::encode(hash(b""))),
            "tenant[0].keys",
        ),
        (format!("{tenant}keys.'a b' = ''"), "tenant[0].keys"),
        (tenant.replace("'a'", "'a '"), "tenant[0].name"),
        (tenant.replace("'a'", "\"a\\nb\""), "tenant[0].name"),
        (
            tenant.replace("'a'", &format!("'{}'", "a".repeat(300))),
            "tenant[0].name",
        ),
        ("pool = [{ name = 'm', aliases = [\"a\\nb\"] }]".into(), "pool[0]"),
        (format!("{tenant}weight = 0"), "tenant[0].weight"),
        (format!("{tenant}class = 'gold'"), "tenant[0].class"),
        ("queue.service_tiers = { flex = 'batch' }".into(), "queue.service_tiers"),
        ("pool = [{ name = 'm', policy = 'pass-through' }]".into(), "pool[0]"),
        (
            "pool = [{ name = 'm', pass_through_url = 'http://a' }]".into(),
            "pool[0]",
        ),
        ("pool = [{ name = 'm', aliases = ['m'] }]".into(), "pool[0].aliases"),
        (
            "pool = [{ name = 'm', policy = 'prefix', options = { a = 1 } }]".into(),
            "pool[0].options",
        ),
    ] {
        let error = toml::from_str::<FleetConfig>(&text).unwrap().validate().unwrap_err();
        assert_eq!(error.field, field, "{text}");
    }
}

const SETTINGS_1: &str = r#"{"format":1,"sections":{"queue":{"target_share":0.9,"classes":{"gold":1}},"tenant":[{"name":"a","api_key_file":"k","class":"gold"}],"pool":[{"name":"m","chat_template":"t"}]},"templates":{"t":"{{ messages }}"}}"#;
const KEYS_1: &str = r#"{"format":1,"had_tenants":true,"tenants":{"a":{"hashes":["0101010101010101010101010101010101010101010101010101010101010101"],"secret":"02ff","is_given":false}}}"#;

#[test]
fn documents_of_format_1_stay_readable() {
    let (settings, keys) = (
        Settings::decode(SETTINGS_1.as_bytes()).unwrap(),
        Keys::decode(KEYS_1.as_bytes()).unwrap(),
    );
    assert_eq!((settings.encode(), keys.encode()), (SETTINGS_1.into(), KEYS_1.into()));
    let config = settings.config().unwrap();
    assert_eq!(config.pool[0].template_text.as_deref(), Some("{{ messages }}"));
    let tenants = keys.tenants_of(&config.tenant);
    assert_eq!(
        (&tenants[0].keys[..], &tenants[0].secret[..]),
        (&[[1; 32]][..], &[2, 255][..])
    );
    assert!(
        Settings::decode(SETTINGS_1.replace(":1,", ":2,").as_bytes())
            .unwrap_err()
            .contains("format 2")
    );
}

#[test]
fn damaged_documents_cause_no_panic() {
    damage::each_damaged(&[SETTINGS_1.as_bytes(), KEYS_1.as_bytes()], 500, |bytes| {
        let _ = Settings::decode(bytes).and_then(|settings| settings.config());
        let _ = Keys::decode(bytes);
    });
}
