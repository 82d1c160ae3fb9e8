//! The facts that routing needs after a request fails: a fingerprint to recognise repeats, and whether the request
//! depends on other hosts.

use std::sync::LazyLock;

use cairn_blocks::BlockKey;
use cairn_routing::Fingerprint;
use memchr::memmem;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The end of the keys `url`, `image_url`, `file_url` and the like.
static URL_KEY: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(b"url\""));

/// Equal for requests with the same path and body. `root` stands for the cluster, the model and the tenant.
pub(super) fn fingerprint(root: BlockKey, path: &str, body: &[u8]) -> Fingerprint {
    match body.is_empty() {
        // An empty body can't be the cause of an engine's crash.
        true => Fingerprint::default(),
        false => Fingerprint(xxh3_64_with_seed(body, xxh3_64_with_seed(path.as_bytes(), root.0))),
    }
}

/// Whether a body names an image or another file that the engine downloads.
pub(super) fn fetches(body: &[u8]) -> bool {
    URL_KEY.find_iter(body).any(|at| {
        let rest = body[at + URL_KEY.needle().len()..].trim_ascii_start();
        let value = rest.strip_prefix(b":").unwrap_or_default().trim_ascii_start();
        value
            .get(..5)
            .is_some_and(|start| start.eq_ignore_ascii_case(b"\"http"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_media_are_fetched() {
        assert!(fetches(br#"{"image_url":{"url" : "https://a/b.png"}}"#));
        assert!(fetches(br#"{"type":"input_image","image_url":"HTTP://a"}"#));
        assert!(!fetches(br#"{"image_url":{"url":"data:image/png;base64,AA"}}"#));
        assert!(!fetches(
            br#"{"content":"see {\"url\":\"http://a\"}","$schema":"http://b","url""#
        ));
    }
}
