//! The crate's modules have the order of the table in `lib.rs`, and no import cycles.

use std::collections::BTreeMap;
use std::path::Path;

use cairn_testkit::modules::{check_no_circles, check_order, read_modules};

#[test]
fn modules_import_only_from_earlier_ones() {
    let imports = check_order(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(imports > 700, "{imports}");
}

#[test]
fn modules_have_no_circular_imports() {
    let imports = check_no_circles(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(imports > 100, "{imports}");
}

#[test]
fn stages_have_the_names_of_the_documentation_and_dont_use_hyper() {
    let mut code = BTreeMap::new();
    read_modules(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src/pipeline"),
        "",
        &mut code,
    );
    let page = include_str!("../../../../docs/architecture.md");
    for (module, text) in code {
        let stage = module.split("::").nth(1).unwrap();
        assert!(page.contains(&format!("| `{stage}` |")), "{stage}");
        assert!(!text.contains("hyper::"), "{module}");
    }
}
