use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use cairn_testkit::{damage, heap};

use super::line::Fault;
use super::*;

const KEY: &str = "4f9c2b7a1d3e5f60a8b1c7d2e9f30516";
/// Placeholders, references, other settings and parts of other formats, one a line.
const NO_SECRETS: &str = include_str!("no_secrets.txt");
const PREFIXES: [&str; 5] = ["", "  ", "\u{feff}", "API_KEY=", "export API_KEY="];
const OTHER_PREFIXES: [&str; 10] = [
    "HF_TOKEN=",
    "export OPENAI_API_KEY=",
    "API_KEY_OLD=",
    "API_KEY = ",
    "API_KEY= ",
    "api_key=",
    "api_key: ",
    "Bearer ",
    "// ",
    "; ",
];
const ENDINGS: [&str; 5] = ["", "\t", "\u{a0}", " # alice's \"key\"", "\t#$<>"];

fn secrets(content: &str) -> Vec<String> {
    let text = |secret: &Secret| String::from_utf8_lossy(secret.value()).into_owned();
    SecretFile::parse(content.as_bytes()).secrets.iter().map(text).collect()
}

/// SplitMix64.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    fn text(&mut self, alphabet: &str, len: usize) -> String {
        let alphabet = Vec::from_iter(alphabet.chars());
        String::from_iter((0..len).map(|_| self.pick(&alphabet)))
    }

    /// A value near the limits of the rule for values without quotes, and whether it is a secret.
    fn unquoted(&mut self) -> (String, bool) {
        let bytes = Vec::from_iter((0..20 + self.below(14)).map(|_| self.below(256) as u8));
        let len = 28 + self.below(8);
        let value = match self.below(6) {
            0 => STANDARD.encode(bytes),
            1 => URL_SAFE.encode(bytes),
            2 => self.text("0123456789abcdef", len),
            3 => self.text("ABCDEFGHIJKLMNOPQRS_2", len) + "=",
            4 => self.text("abcdefXYZ-_+/", len),
            _ => {
                let sign = self.pick(&['.', ':', '=', ' ', '#', '"', 'ü']);
                return (format!("a{KEY}{sign}b"), false);
            }
        };
        let is_secret = value.len() >= 32 && value.contains(|c: char| c.is_ascii_digit());
        (value, is_secret)
    }

    /// The same for values in quotes.
    fn quoted(&mut self) -> (String, bool) {
        let len = 11 + self.below(6);
        let sign = self.pick(&['$', '<', '>', '{', '}', '\0', '=', '!', '\\', '\t', '#', '%']);
        let value = format!("a{}{sign}b", self.text("xyzü1 #=.", len));
        (value, len + 3 >= 16 && !"$<>{}\0".contains(sign))
    }
}

#[test]
fn random_files_admit_their_secrets_and_name_each_other_line() {
    let no_secrets = Vec::from_iter(NO_SECRETS.lines());
    for seed in 0..3_000 {
        let dice = &mut Dice(seed);
        let line_end = dice.pick(&["\n", "\r\n", "\r"]);
        let mut content = String::new();
        let mut expected = Vec::new();
        let mut invalid = Vec::new();
        for number in 1..=dice.below(7) {
            let quote = dice.pick(&["", "", "'", "\""]);
            let (value, is_secret) = if quote.is_empty() {
                dice.unquoted()
            } else {
                dice.quoted()
            };
            let written = format!("{quote}{value}{quote}{}", dice.pick(&ENDINGS));
            let line = format!("{}{written}", dice.pick(&PREFIXES));
            match dice.below(7) {
                0 => content += dice.pick(&["", " ", "#"]),
                1 => content += &format!("{}{line}", dice.pick(&["#", " # "])),
                2 => {
                    content += &format!("{}{written}", dice.pick(&OTHER_PREFIXES));
                    invalid.push(number);
                }
                3 => {
                    content += dice.pick(&no_secrets);
                    invalid.push(number);
                }
                _ if is_secret => {
                    content += &line;
                    assert_eq!(Secret::readings_of(line.as_bytes())[1], value.as_bytes(), "seed {seed}");
                    expected.push(value);
                }
                _ => {
                    content += &line;
                    invalid.push(number);
                }
            }
            content += line_end;
        }

        let mut named = Vec::from_iter(SecretFile::parse(content.as_bytes()).invalid.into_values().flatten());
        named.sort_unstable();
        assert_eq!(secrets(&content), expected, "seed {seed}: {content}");
        assert_eq!(named, invalid, "seed {seed}: {content}");
    }
}

#[test]
fn placeholders_and_other_settings_admit_nobody() {
    for line in NO_SECRETS.lines() {
        for prefix in PREFIXES {
            assert!(secrets(&format!("{prefix}{line}")).is_empty(), "{prefix}{line}");
        }
    }
}

#[test]
fn damaged_files_have_no_short_secret() {
    let sample = format!("# team\r\n{KEY}= # alice\nexport API_KEY='grüne Soße #1 mit Ei'\nHF_TOKEN=\"{KEY}\"\n");
    damage::each_damaged(&[sample.as_bytes()], 5_000, |content| {
        let file = heap::within(heap::memory_for(content), || SecretFile::parse(content));
        for secret in file.secrets {
            assert!(secret.value().len() >= 16 && secret.matches(secret.value()) && !secret.matches(b""));
        }
        assert_ne!(Secret::first_to_send(content), Ok(Some(&b""[..])));
    });
}

#[test]
fn each_fault_is_told_apart() {
    let padded = format!("'{:16}'", "short");
    let utf16 = String::from_iter(KEY.chars().flat_map(|c| [c, '\0']));
    for (line, fault) in [
        (&KEY[1..], Fault::NeedsQuotes),
        ("API_KEY=", Fault::NeedsQuotes),
        ("“correct horse battery staple”", Fault::NeedsQuotes),
        ("'correct horse battery staple", Fault::NeedsQuotes),
        ("'correct horse battery staple'#alice", Fault::NeedsQuotes),
        ("'correct horse battery' staple'", Fault::NeedsQuotes),
        ("''", Fault::Short),
        ("'üüüüüüüüüüüüüüü'", Fault::Short),
        (&padded, Fault::Short),
        ("API_KEY=\"${KEY_OF_THE_RESEARCH_TEAM}\"", Fault::TemplateSign),
        (&format!("HF_TOKEN={KEY}"), Fault::OtherVariable),
        (&utf16, Fault::ControlCharacter),
    ] {
        assert_eq!(Line::parse(line.as_bytes()).unwrap().secret(), Err(fault), "{line}");
    }
}

#[test]
fn white_space_inside_quotes_is_no_part_of_the_secret() {
    assert_eq!(secrets("\" Alice's #1 pass phrase \""), ["Alice's #1 pass phrase"]);
}

#[test]
fn client_may_send_the_secret_or_its_own_line() {
    let secret = &SecretFile::parse(KEY.as_bytes()).secrets[0];
    for form in ["@", "'@' # alice", "export API_KEY=\"@\"", "CAIRN_TOKEN=@"] {
        let line = |key: &str| form.replace('@', key);
        assert!(secret.matches(line(KEY).as_bytes()), "{form}");
        assert!(!secret.matches(line(&KEY[1..]).as_bytes()), "{form}");
    }
    assert!(!secret.matches(format!("#{KEY}").as_bytes()));
}

#[test]
fn warning_has_numbers_and_the_remedy_but_no_text() {
    let warning = |text: &str| SecretFile::parse(text.as_bytes()).warning(Path::new("team.key"));
    assert_eq!(warning(&format!("# team\n\n{KEY}")), None);
    let text = warning(&format!("\r\nResearch\r\nMODEL=llama\n{KEY}"))
        .unwrap()
        .to_string();
    cairn_testkit::assert_contains!(
        text,
        "team.key",
        "line 2 admits nobody",
        "line 3 admits nobody",
        "openssl"
    );
    assert!(
        ["Research", "MODEL", "llama", KEY]
            .iter()
            .all(|part| !text.contains(part))
    );
    assert!(
        warning(&"A=b\n".repeat(10))
            .unwrap()
            .problem
            .contains("7, 8 and 2 more")
    );
}

#[test]
fn any_text_is_sent_but_no_other_variable() {
    for (content, sent) in [
        ("EMPTY", Some("EMPTY")),
        ("pass=word\nnext", Some("pass=word")),
        ("QQ==", Some("QQ==")),
        ("p$<{ss word # of the store", Some("p$<{ss word")),
        ("'PASS=#word'", Some("PASS=#word")),
        ("#pass\n", Some("#pass")),
        ("#old\nexport API_KEY=\"new\"\nnext", Some("new")),
        ("MODEL=m\nHF_TOKEN=hf\nAPI_KEY=EMPTY", Some("EMPTY")),
        ("# none yet\nAPI_KEY=", None),
    ] {
        assert_eq!(
            Secret::first_to_send(content.as_bytes()),
            Ok(sent.map(str::as_bytes)),
            "{content}"
        );
    }
    let error = Secret::first_to_send(b"#API_KEY=old\nHF_TOKEN=hf_1").unwrap_err();
    assert!(error.contains("line 2 ") && !error.contains("hf_1"), "{error}");
}
