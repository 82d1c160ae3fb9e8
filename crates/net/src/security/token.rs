//! Tokens and token files.

use std::fmt;
use std::path::Path;

use tonic::metadata::{Ascii, MetadataValue};

use super::{Caller, Secret, SecretFile, SecurityError, TOKEN_BYTES_MIN, TOKENS_MAX};

/// The tokens of one file, one a line. `Debug` hides the tokens.
#[derive(Clone)]
pub(super) struct Tokens {
    all: Vec<Secret>,
    /// The first token as this process sends it.
    sent: Box<[u8]>,
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tokens({})", self.all.len())
    }
}

impl Tokens {
    /// Parses the content of a token file, and warns of lines in doubt.
    ///
    /// # Errors
    /// [`SecurityError::Content`], without the content.
    pub(super) fn parse(caller: Caller, path: &Path, content: &[u8]) -> Result<Self, SecurityError> {
        let problem = |problem: String| SecurityError::Content {
            setting: caller.setting(),
            path: path.to_owned(),
            problem,
        };
        // Routers have always accepted an operator token with any bytes that fit into an HTTP header.
        let fits = |byte: &u8| match caller {
            Caller::Operator => !byte.is_ascii_control() || *byte == b'\t',
            Caller::IndexNode | Caller::Agent | Caller::Router | Caller::Scraper => byte.is_ascii_graphic(),
        };
        let is_valid = |token: &[u8]| token.len() >= TOKEN_BYTES_MIN && token.iter().all(fits);
        let file = SecretFile::parse(content, caller.setting());
        let tokens = file.secrets.iter().cloned();
        let tokens = Vec::from_iter(tokens.map(|token| token.or_whole_line(is_valid)));
        let Some(first) = tokens.first() else {
            let fault = file.doubt().map_or_else(
                || "is empty, or has only comments".to_owned(),
                |doubt| format!("has no token: {doubt}"),
            );
            return Err(problem(format!(
                "{fault}; write a token of at least {TOKEN_BYTES_MIN} random characters, in quotes if it has other signs than - and _"
            )));
        };
        let sent = if is_valid(first.line()) {
            first.line()
        } else {
            first.value()
        };
        let sent = Box::from(sent);
        if tokens.len() > TOKENS_MAX {
            let lines = tokens.len();
            return Err(problem(format!(
                "has {lines} tokens, but at most {TOKENS_MAX} are allowed; remove those that nobody sends"
            )));
        }
        for token in tokens.iter().map(Secret::value) {
            if !token.iter().all(fits) {
                return Err(problem(
                    "has a token with white space or bytes that aren't printable ASCII; use hex digits, one token a line"
                        .to_owned(),
                ));
            }
            if token.len() < TOKEN_BYTES_MIN {
                let len = token.len();
                return Err(problem(format!(
                    "has a token of {len} characters; use at least {TOKEN_BYTES_MIN} random ones"
                )));
            }
        }
        file.report(path);
        Ok(Self { all: tokens, sent })
    }

    /// Number of tokens.
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Compares a received token with all of these. The time depends only on lengths and on the number of tokens.
    pub(super) fn matches(&self, sent: &[u8]) -> bool {
        let found = self
            .all
            .iter()
            .fold(0, |found, token| found | u8::from(token.matches(sent)));
        std::hint::black_box(found) != 0
    }

    /// Whether a token is in both files. Only for files of this host: the time depends on the content.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.all.iter().any(|token| other.matches(token.value()))
    }

    /// The `authorization` header with the first token.
    pub(super) fn header(&self) -> Option<MetadataValue<Ascii>> {
        let value = [&b"Bearer "[..], &self.sent].concat();
        let mut value = MetadataValue::try_from(value).ok()?;
        value.set_sensitive(true);
        Some(value)
    }
}

/// The token in the value of an `authorization` header.
pub(super) fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then_some(token)
}

/// Compares a secret with received bytes. The time depends only on the lengths, and so reveals nothing about the
/// secret.
#[must_use]
pub fn equals_secret(secret: &[u8], sent: &[u8]) -> bool {
    let mut difference = secret.len() ^ sent.len();
    for (byte, expected) in sent.iter().zip(secret.iter().cycle()) {
        difference |= usize::from(byte ^ expected);
    }
    std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "0123456789abcdef0123456789abcdef";
    const SECOND: &str = "fedcba9876543210fedcba9876543210";

    fn parse(caller: Caller, text: &str) -> Result<Tokens, String> {
        Tokens::parse(caller, Path::new("file"), text.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn every_line_is_accepted_and_the_first_is_sent() {
        let tokens = parse(Caller::Agent, &format!("\n  {FIRST}\r\n\n{SECOND}\n")).unwrap();
        assert!(tokens.matches(FIRST.as_bytes()) && tokens.matches(SECOND.as_bytes()));
        assert_eq!(tokens.header().unwrap(), format!("Bearer {FIRST}").as_str());
        assert!(!format!("{tokens:?} {:?}", tokens.header()).contains("0123"));
    }

    #[test]
    fn comment_is_no_token_for_any_caller() {
        for caller in Caller::ALL {
            let label = "# the token of the operators";
            let tokens = parse(caller, &format!("{label}\n#{SECOND}\n{FIRST} # new\n")).unwrap();
            assert!(tokens.matches(FIRST.as_bytes()));
            for revoked in [label, SECOND, &format!("#{SECOND}")] {
                assert!(!tokens.matches(revoked.as_bytes()), "{revoked}");
            }
            assert!(parse(caller, &format!("#{SECOND}")).is_err());
        }
    }

    #[test]
    fn other_setting_is_no_token_and_is_not_sent() {
        const URL: &str = "https://llm.example.com/v1";
        for caller in Caller::ALL {
            let tokens = parse(caller, &format!("BASE_URL={URL}\nTOKEN={FIRST}\nHF_TOKEN={SECOND}")).unwrap();
            assert!(tokens.matches(FIRST.as_bytes()));
            assert!(!tokens.matches(URL.as_bytes()) && !tokens.matches(SECOND.as_bytes()));
            assert_eq!(tokens.header().unwrap(), format!("Bearer TOKEN={FIRST}").as_str());
        }
    }

    #[test]
    fn line_in_quotes_works_with_old_and_new_peers() {
        let line = format!("TOKEN='{FIRST}'");
        let header = parse(Caller::Agent, &line).unwrap().header().unwrap();
        let sent = bearer(header.as_bytes()).unwrap();
        assert_eq!(sent, line.as_bytes(), "an old peer compares whole lines");
        assert!(parse(Caller::Agent, FIRST).unwrap().matches(sent));
        let phrase = parse(Caller::Operator, "gate #9 of the operators").unwrap();
        assert!(phrase.matches(b"gate #9 of the operators") && !phrase.matches(b"gate"));
    }

    #[test]
    fn token_is_compared_completely() {
        let tokens = parse(Caller::IndexNode, FIRST).unwrap();
        for wrong in [
            "",
            "0",
            &FIRST[1..],
            &format!("{FIRST}0"),
            &format!("{FIRST}{FIRST}"),
            &FIRST.replace('f', "e"),
        ] {
            assert!(!tokens.matches(wrong.as_bytes()), "{wrong}");
        }
        assert_eq!(bearer(b"bearer x"), Some(&b"x"[..]));
        assert_eq!(bearer(b"Basic x"), None);
        assert_eq!(bearer(b"x"), None);
    }

    #[test]
    fn invalid_files_are_reported_without_their_content() {
        let long = format!("{FIRST}\n").repeat(TOKENS_MAX + 1);
        for (text, word) in [
            ("short", "at least"),
            ("'0123456789 abcdef0123'", "white space"),
            ("export TOKEN=\"<no value at all>\"", "line 1 admits nobody"),
            ("0123456789abcdef0123\n'short'", "at least"),
            ("\n \n", "empty"),
            (&long, "at most"),
        ] {
            let error = parse(Caller::IndexNode, text).unwrap_err();
            assert!(error.contains(word) && error.contains("cluster_token_file"), "{error}");
            assert!(!error.contains(text.trim()) || text.trim().is_empty(), "{error}");
        }
        parse(Caller::Operator, "a pass phrase\tof an operator").unwrap();
        let copied = parse(Caller::Agent, &format!("\u{b}{FIRST}\u{a0}")).unwrap();
        assert!(copied.matches(FIRST.as_bytes()));
    }
}
