//! The crate's modules have the order of the table in `lib.rs`.

use std::path::Path;

use cairn_testkit::modules::check_order;

#[test]
fn modules_import_only_from_earlier_ones() {
    let imports = check_order(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(imports > 400, "{imports}");
}
