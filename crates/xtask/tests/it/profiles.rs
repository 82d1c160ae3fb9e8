//! Tests the build profiles of the workspace.

use serde_json::Value;

#[test]
fn release_optimises_every_crate() {
    let manifest: Value = toml::from_str(include_str!("../../../../Cargo.toml")).unwrap();
    let release = &manifest["profile"]["release"];
    assert_eq!(release["opt-level"], 3);
    for (name, settings) in release["package"].as_object().into_iter().flatten() {
        assert!(settings.get("opt-level").is_none_or(|level| level == 3), "{name}");
    }

    let config: Value = toml::from_str(include_str!("../../../../.cargo/config.toml")).unwrap();
    assert!(config["profile"].is_null(), "it would override the manifest");
    let wheel: Value = toml::from_str(include_str!("../../../../pyproject.toml")).unwrap();
    assert_eq!(wheel["tool"]["maturin"]["profile"], "release");
}
