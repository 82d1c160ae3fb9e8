//! The forms in which people, Windows and spreadsheets save a file give the same trace, or an error that names the cause.

use std::io::Write;

use cairn_replay::trace::Trace;

use crate::trace_files::formats::{AZURE_2024, BURST_GPT_SESSIONS, MOONCAKE, OPENAI_LOG, VLLM_PROMPTS};
use crate::trace_files::{open, rows};

fn assert_same(form: &str, bytes: &[u8], clean: &str) {
    let clean = open(clean.as_bytes()).unwrap();
    let other = open(bytes).unwrap_or_else(|error| panic!("{form}: {error}"));
    let content = |trace: &Trace| {
        (
            trace.rows.clone(),
            trace.chains.clone(),
            trace.sessions.clone(),
            trace.block,
        )
    };
    assert_eq!(content(&other), content(&clean), "{form}");
}

fn assert_named(form: &str, bytes: &[u8], parts: &[&str]) {
    let error = open(bytes).map(|trace| rows(&trace)).unwrap_err().to_string();
    assert!(parts.iter().all(|part| error.contains(part)), "{form}: {error}");
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    out.write_all(bytes).unwrap();
    out.finish().unwrap()
}

/// A zip archive with one file, as written by the `zip` command.
fn zip_with(name: &str, bytes: &[u8]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    archive
        .start_file(name, zip::write::SimpleFileOptions::default())
        .unwrap();
    archive.write_all(bytes).unwrap();
    archive.finish().unwrap().into_inner()
}

#[test]
fn utf16_without_a_byte_order_mark_is_rejected() {
    for unit in [u16::to_le_bytes, u16::to_be_bytes] {
        let error = open(&utf16(MOONCAKE, unit)[2..]).map(|trace| rows(&trace)).unwrap_err();
        assert!(format!("{error:?}").contains("save it as UTF-8"), "{error:?}");
    }
}

#[test]
fn encodings_and_line_ends_dont_matter() {
    for clean in [AZURE_2024, BURST_GPT_SESSIONS, MOONCAKE, OPENAI_LOG, VLLM_PROMPTS] {
        assert_same("byte order mark", format!("\u{feff}{clean}").as_bytes(), clean);
        assert_same("UTF-16 LE", &utf16(clean, u16::to_le_bytes), clean);
        assert_same("UTF-16 BE", &utf16(clean, u16::to_be_bytes), clean);
        assert_same("CRLF", clean.replace('\n', "\r\n").as_bytes(), clean);
        assert_same("CR", clean.replace('\n', "\r").as_bytes(), clean);
        assert_same("no final line end", clean.trim_end().as_bytes(), clean);
        assert_same("empty lines", clean.replace('\n', "\n\n \n").as_bytes(), clean);
    }
}

#[test]
fn compressed_files_are_read_as_they_are() {
    for clean in [AZURE_2024, MOONCAKE] {
        let bytes = clean.as_bytes();
        let zstd = ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest);
        assert_same("gzip", &gzip(bytes), clean);
        assert_same("zstd", &zstd, clean);
        assert_same("zip", &zip_with("trace.csv", bytes), clean);
        assert_same("gzip in zip", &zip_with("a/trace.csv.gz", &gzip(bytes)), clean);
        let (first, second) = bytes.split_at(50);
        assert_same("two gzip members", &[gzip(first), gzip(second)].concat(), clean);
    }
    assert_named("picture", &zip_with("a.png", b"x"), &["no file that ends in"]);
    assert_named(
        "spreadsheet",
        &zip_with("[Content_Types].xml", b"x"),
        &["save the table as CSV"],
    );
    assert_named("xz", b"\xfd7zXZ\0\0", &["xz", ".gz"]);
    let bomb = gzip(&vec![b' '; 1 << 20]);
    assert_named(
        "nested",
        &gzip(&gzip(&gzip(&gzip(&gzip(&bomb))))),
        &["inside each other"],
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn endless_row_ends_with_a_message() {
    let mut bomb = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    bomb.write_all(b"{\"timestamp\": \"").unwrap();
    let part = vec![b'x'; 1 << 20];
    for _ in 0..258 {
        bomb.write_all(&part).unwrap();
    }
    assert_named("bomb", &bomb.finish().unwrap(), &["line 1", "256 MiB"]);
}

#[test]
fn tables_from_spreadsheets_give_the_same_trace() {
    for clean in [AZURE_2024, BURST_GPT_SESSIONS] {
        let cells = |join: &dyn Fn(Vec<&str>) -> String| {
            clean
                .lines()
                .map(|line| join(line.split(',').collect()) + "\n")
                .collect::<String>()
        };
        let (header, rest) = clean.split_once('\n').unwrap();
        for (form, text) in [
            ("semicolons", cells(&|row| row.join(";"))),
            ("tabs", cells(&|row| row.join("\t"))),
            (
                "quoted",
                cells(&|row| {
                    row.iter()
                        .map(|cell| format!("\"{cell}\""))
                        .collect::<Vec<_>>()
                        .join(",")
                }),
            ),
            ("spaces", cells(&|row| row.join(" , "))),
            (
                "reversed columns",
                cells(&|mut row| {
                    row.reverse();
                    row.join(",")
                }),
            ),
            ("trailing separator", cells(&|row| row.join(",") + ",")),
            ("lower case", format!("{}\n{rest}", header.to_lowercase())),
            ("title", format!("Requests in May,,\n,,\n{clean}")),
            ("separator line", format!("sep=,\n{clean}")),
            ("rows of separators", format!("{clean},,,\n,,,\n")),
            (
                "decimal comma",
                cells(&|row| row.join(";").replace(".0;", ",0;").replace(".5;", ",5;")),
            ),
        ] {
            assert_same(form, text.as_bytes(), clean);
        }
    }
}

#[test]
fn text_that_was_cut_within_a_letter_is_accepted() {
    let mut table = BURST_GPT_SESSIONS.as_bytes().to_vec();
    let session = table.windows(3).position(|part| part == b"a-1").unwrap();
    // The first of two bytes.
    table[session + 2] = 0xc3;
    let whole = open(BURST_GPT_SESSIONS.as_bytes()).unwrap();
    assert_eq!(rows(&open(&table).unwrap()), rows(&whole));
}

#[test]
fn unclear_tables_are_explained() {
    let with = |from: &str, to: &str| AZURE_2024.replacen(from, to, 1).into_bytes();
    assert_named(
        "thousands",
        &with("2162", "\"2,000\""),
        &["line 2", "2,000", "two ways"],
    );
    assert_named(
        "no number",
        &with("2162", "many"),
        &["line 2", "input", "column ContextTokens", "many"],
    );
    assert_named(
        "missing column",
        &with("GeneratedTokens", "x"),
        &["line 1", "output has no column"],
    );
    assert_named(
        "Cyrillic letters of Windows",
        b"time,prompt,output_tokens\n2024-05-10 10:00:00,\xcf\xf0\xe8\xe2\xe5\xf2,3\n",
        &["line 2", "column prompt", "UTF-8"],
    );
    assert_named("open quote", &with("2399,6", "2399,6,\"x"), &["line 3", "quote"]);
    assert_named(
        "day first",
        &with("2024-05-10 00:00:00.009930+00:00", "10/05/2024 00:00"),
        &["day and month"],
    );
    assert_named(
        "no date",
        &with("2024-05-10 00:00:00.009930+00:00", "00:00.9"),
        &["line 2", "no date"],
    );
    assert_named(
        "mixed",
        &with("2024-05-10 00:00:00.017335+00:00", "12"),
        &["line 3", "a number", "a date"],
    );
    assert_named("no table", b"hello\nworld\n", &["neither JSON nor a table", "hello"]);
    assert_named(
        "header only",
        AZURE_2024.lines().next().unwrap().as_bytes(),
        &["no requests"],
    );
}

#[test]
fn json_forms_give_the_same_trace() {
    for clean in [MOONCAKE, OPENAI_LOG] {
        let records: Vec<&str> = clean.lines().collect();
        let values: Vec<serde_json::Value> = records.iter().map(|text| serde_json::from_str(text).unwrap()).collect();
        assert_same("array", format!("[{}]", records.join(",\n")).as_bytes(), clean);
        assert_same(
            "indented",
            serde_json::to_string_pretty(&values).unwrap().as_bytes(),
            clean,
        );
        assert_same("trailing comma", records.join(",\n").as_bytes(), clean);
    }
    assert_same(
        "numbers as text",
        MOONCAKE.replace("3000", "\"3000\"").as_bytes(),
        MOONCAKE,
    );
    let wrapped = format!(
        "{{\"total\": 2, \"data\": [{}]}}",
        OPENAI_LOG.lines().collect::<Vec<_>>().join(",")
    );
    assert_same("list in an object", wrapped.as_bytes(), OPENAI_LOG);
    assert_named("comment", format!("// x\n{MOONCAKE}").as_bytes(), &["// x"]);
    assert_named(
        "cut off",
        &MOONCAKE.as_bytes()[..MOONCAKE.len() - 9],
        &["line 4", "isn't complete", "remove it"],
    );
    assert_named(
        "wrong bracket",
        MOONCAKE.replacen(']', "}", 1).as_bytes(),
        &["line 1", "not valid JSON"],
    );
}

#[test]
fn cut_off_archives_are_named() {
    let packed = gzip(OPENAI_LOG.as_bytes());
    assert_named("gzip", &packed[..packed.len() / 2], &["cut off", "copy the whole file"]);
    let packed = ruzstd::encoding::compress_to_vec(OPENAI_LOG.as_bytes(), ruzstd::encoding::CompressionLevel::Fastest);
    assert_named("zstd", &packed[..packed.len() / 2], &["cut off", "copy the whole file"]);
}

#[test]
fn wrong_times_are_rejected_instead_of_simulating_decades() {
    let trace = |first: &str| {
        format!("time_ms,input_tokens,output_tokens\n{first},9,1\n1772445600000,9,1\n1772445601000,9,1\n")
    };
    assert_named(
        "time 0 among others",
        trace("0").as_bytes(),
        &["20514 days", "request 1", "--time-unit", "1500 days"],
    );
    assert_eq!(
        open(trace("1772445590000").as_bytes()).unwrap().rows[1].at.0,
        10_000_000
    );
}

#[test]
fn order_of_lines_doesnt_matter() {
    for clean in [MOONCAKE, AZURE_2024, BURST_GPT_SESSIONS, OPENAI_LOG] {
        let (header, records) = match clean.starts_with('{') {
            true => ("", clean),
            false => clean.split_at(clean.find('\n').unwrap() + 1),
        };
        let mut lines: Vec<&str> = records.lines().collect();
        lines.reverse();
        assert_same(
            "newest first",
            format!("{header}{}\n", lines.join("\n")).as_bytes(),
            clean,
        );
        lines.rotate_left(1);
        assert_same("shuffled", format!("{header}{}\n", lines.join("\n")).as_bytes(), clean);
    }
}
