//! Fields of forms (`multipart/form-data`), the format of requests with audio files.

use std::ops::Range;

use bytes::Bytes;
use http::{HeaderMap, header};
use mailparse::{MailHeaderMap, parse_content_disposition, parse_content_type, parse_headers};
use memchr::memmem;

/// Longest accepted value in bytes.
const VALUE_BYTES_MAX: usize = 1_024;
/// Longest accepted head of a part in bytes.
const HEAD_BYTES_MAX: usize = 4_096;
/// Maximum number of parts that are searched.
const PARTS_MAX: usize = 64;

/// The value of a text field; `None` if the body is no form or has no such field. `body` may be the start of a form.
pub(crate) fn field(headers: &HeaderMap, body: &[u8], name: &str) -> Option<String> {
    String::from_utf8(body[find(headers, body, name)?].to_vec()).ok()
}

/// The form with another value in a text field; `None` if that changes nothing.
pub(crate) fn with_field(headers: &HeaderMap, body: &[u8], name: &str, value: &str) -> Option<Bytes> {
    let old = find(headers, body, name).filter(|old| body[old.clone()] != *value.as_bytes())?;
    Some([&body[..old.start], value.as_bytes(), &body[old.end..]].concat().into())
}

/// The position of a text field's value.
fn find(headers: &HeaderMap, body: &[u8], name: &str) -> Option<Range<usize>> {
    let content_type = parse_content_type(headers.get(header::CONTENT_TYPE)?.to_str().ok()?);
    if content_type.mimetype != "multipart/form-data" {
        return None;
    }
    // Libraries for whole forms copy the body, outside of the memory budget. Here only the heads of the parts are
    // copied.
    let delimiter = format!("--{}", content_type.params.get("boundary")?);
    let starts = memmem::find_iter(body, delimiter.as_bytes()).take(PARTS_MAX);
    let mut parts = starts.map(|at| &body[at + delimiter.len()..]);
    parts.find_map(|part| {
        let head_end = memmem::find(&part[..part.len().min(HEAD_BYTES_MAX)], b"\r\n\r\n")?;
        let (head, _) = parse_headers(part[..head_end].trim_ascii_start()).ok()?;
        // Only mail has encoded words (RFC 2047), and the library needs quadratic time to decode them.
        let raw = head.get_first_header("content-disposition")?.get_value_raw();
        let disposition = parse_content_disposition(&String::from_utf8_lossy(raw));
        disposition.params.get("name").filter(|found| *found == name)?;
        let value = &part[head_end + 4..];
        let length = memmem::find(&value[..value.len().min(VALUE_BYTES_MAX)], b"\r\n")?;
        let start = body.len() - value.len();
        Some(start..start + length)
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const BODY: &str = "--xyz\r\nContent-Disposition: form-data; name=\"file\"; filename=\"model\"\r\n\r\nRIFF\r\n\
                        --xyz\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\nwhisper-1\r\n--xyz--\r\n";

    fn read(content_type: &str, body: &[u8]) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        field(&headers, body, "model")
    }

    #[test]
    fn field_is_found_behind_a_file() {
        for boundary in ["boundary=xyz", "charset=utf-8; boundary=\"xyz\""] {
            let found = read(&format!("multipart/form-data; {boundary}"), BODY.as_bytes());
            assert_eq!(found.as_deref(), Some("whisper-1"));
        }
        assert_eq!(read("application/json", BODY.as_bytes()), None);
        assert_eq!(read("multipart/form-data; boundary=other", BODY.as_bytes()), None);
    }

    #[test]
    fn field_is_found_in_the_start_of_every_clients_form() {
        // Java's clients don't quote such a boundary, and .NET's clients don't quote names.
        let start = "--=_1\r\nContent-Disposition: form-data; name=a; filename=\"a; name=model; b\"\r\n\r\nRIFF\r\n\
                     --=_1\r\nContent-Type: text/plain\r\nContent-Disposition: form-data; name=model\r\n\r\nm1\r\n";
        for end in 0..=start.len() {
            let found = read("Multipart/Form-Data; Boundary==_1", &start.as_bytes()[..end]);
            assert_eq!(found.as_deref(), (end == start.len()).then_some("m1"));
        }
    }

    #[test]
    fn new_value_changes_no_other_byte() {
        let content_type = "multipart/form-data; boundary=xyz".parse().unwrap();
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, content_type)]);
        let mut random = SmallRng::seed_from_u64(7);
        for _ in 0..500 {
            let start = &BODY[..random.random_range(BODY.len() - 20..=BODY.len())];
            let name = "é".repeat(random.random_range(0..40));
            let is_complete = start.contains("whisper-1\r\n");
            let expected = is_complete.then(|| Bytes::from(start.replace("whisper-1", &name)));
            assert_eq!(with_field(&headers, start.as_bytes(), "model", &name), expected);
        }
    }

    #[test]
    fn damaged_forms_are_read_without_a_panic() {
        let mut random = SmallRng::seed_from_u64(7);
        for _ in 0..20_000 {
            let mut body = BODY.as_bytes().to_vec();
            for _ in 0..random.random_range(1..6) {
                let at = random.random_range(0..body.len());
                match random.random_range(0..3) {
                    0 => body[at] = random.random(),
                    1 => body.truncate(at.max(1)),
                    _ => body.extend_from_within(at..),
                }
                body.truncate(1_000);
            }
            let found = read("multipart/form-data; boundary=xyz", &body);
            assert!(found.is_none_or(|value| value.len() <= VALUE_BYTES_MAX));
        }
    }
}
