use super::*;
use crate::security::reloaded::{Reload, Reread};
use crate::security::token::bearer;
use crate::security::{Credentials, TOKENS_MAX};

const FIRST: &str = "0123456789abcdef0123456789abcdef";
const SECOND: &str = "fedcba9876543210fedcba9876543210";

const THIRD: &str = "4f9c2b7a1d3e5f60a8b1c7d2e9f30516";

/// The tokens of a process that has only its own file.
struct OwnFile(Caller, Tokens);

impl OwnFile {
    fn matches(&self, sent: &[u8]) -> bool {
        self.1.of(self.0).unwrap().matches(sent)
    }

    fn header(&self) -> Option<MetadataValue<Ascii>> {
        self.1.header.clone()
    }
}

fn parse(caller: Caller, text: &str) -> Result<OwnFile, String> {
    let files = TokenFiles {
        paths: Caller::ALL.map(|of| (of == caller).then(|| "file".into())),
        ..TokenFiles::new(&Security::default(), caller)
    };
    let tokens = files.parse(&Caller::ALL.map(|of| (of == caller).then(|| Ok(text.into()))));
    tokens
        .map(|tokens| OwnFile(caller, tokens))
        .map_err(|error| error.to_string())
}

/// A running process with the cluster token `FIRST`, and the operator token `SECOND`.
struct Running {
    dir: tempfile::TempDir,
    credentials: Credentials,
}

impl Running {
    fn new(caller: Caller) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, token: &str| {
            std::fs::write(dir.path().join(name), token).unwrap();
            Some(dir.path().join(name))
        };
        let security = Security {
            cluster_token_file: file("cluster", FIRST),
            operator_token_file: file("operator", &format!("the-token-of-the-operators\n{SECOND}")),
            ..Security::default()
        };
        let credentials = security.load_for(caller).unwrap();
        Self { dir, credentials }
    }

    /// `None` deletes the file.
    fn save(&self, name: &str, text: Option<&str>) {
        let path = self.dir.path().join(name);
        text.map_or_else(|| std::fs::remove_file(&path), |text| std::fs::write(&path, text))
            .unwrap();
    }

    fn change(&self, name: &str, text: Option<&str>) {
        self.save(name, text);
        self.credentials.shared.tokens.read_again();
    }
}

#[test]
fn every_line_is_accepted_and_the_first_is_sent() {
    let tokens = parse(Caller::Agent, &format!("\n  {FIRST}\r\n\n{SECOND}\n")).unwrap();
    assert!(tokens.matches(FIRST.as_bytes()) && tokens.matches(SECOND.as_bytes()));
    assert_eq!(tokens.header().unwrap(), format!("Bearer {FIRST}").as_str());
    assert!(!format!("{:?} {:?}", tokens.1.sets, tokens.header()).contains("0123"));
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
        let tokens = parse(caller, &format!("BASE_URL={URL}\nAPI_KEY={FIRST}\nHF_TOKEN={SECOND}")).unwrap();
        assert!(tokens.matches(FIRST.as_bytes()));
        assert!(!tokens.matches(URL.as_bytes()) && !tokens.matches(SECOND.as_bytes()));
        assert_eq!(tokens.header().unwrap(), format!("Bearer {FIRST}").as_str());
    }
}

#[test]
fn any_text_in_quotes_is_sent_alone_and_accepted_with_its_line() {
    const PHRASE: &str = "gate #9 der Prüfer";
    for caller in Caller::ALL {
        let line = format!("API_KEY='{PHRASE}' # since May");
        let tokens = parse(caller, &line).unwrap();
        assert_eq!(bearer(tokens.header().unwrap().as_bytes()), Some(PHRASE.as_bytes()));
        assert!(tokens.matches(PHRASE.as_bytes()) && tokens.matches(line.as_bytes()) && !tokens.matches(b"gate"));
    }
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
}

#[test]
fn invalid_files_are_reported_without_their_content() {
    let long = format!("{FIRST}\n").repeat(TOKENS_MAX + 1);
    for (text, word) in [
        ("short", "at least"),
        ("1234567890123456", "line 1 admits nobody"),
        ("# ours\nexport API_KEY=\"<no value at all>\"", "line 2 admits nobody"),
        ("\n \n", "empty"),
        (&long, "at most"),
    ] {
        let error = parse(Caller::IndexNode, text).err().unwrap();
        assert!(error.contains(word) && error.contains("cluster_token_file"), "{error}");
        assert!(!error.contains(text.trim()) || text.trim().is_empty(), "{error}");
    }
    parse(Caller::Operator, "'a pass phrase\tof an operator'").unwrap();
    let copied = parse(Caller::Agent, &format!("\u{b}{FIRST}\u{a0}")).unwrap();
    assert!(copied.matches(FIRST.as_bytes()));
}

#[test]
fn removed_token_admits_nobody_and_opens_no_door() {
    const LABEL: &str = "the-token-of-the-operators";
    let commented = format!("{LABEL}\n#{SECOND}");
    let crowded = Vec::from_iter((0..9).map(|number| format!("{THIRD}{number}"))).join("\n");
    for left in [
        Some(""),
        Some(LABEL),
        Some(&commented),
        Some("short"),
        Some(&crowded),
        Some(FIRST),
        None,
    ] {
        let node = Running::new(Caller::IndexNode);
        node.change("operator", left);
        let credentials = &node.credentials;
        for token in [SECOND, FIRST, LABEL, "short", "", &format!("{THIRD}0")] {
            assert!(!credentials.is_operator_token(token.as_bytes()), "{left:?}: {token}");
        }
        assert!(credentials.has_operator_token() && credentials.is_cluster_token(FIRST.as_bytes()));
        assert_eq!(credentials.refused().len(), 1, "{left:?}");
        // The fault doesn't hold up another file.
        node.change("cluster", Some(THIRD));
        assert!(credentials.is_cluster_token(THIRD.as_bytes()) && !credentials.is_cluster_token(FIRST.as_bytes()));
        node.change("cluster", None);
        assert_eq!(credentials.admits_operator(None), Some(false));
        assert_eq!(credentials.admits_agent(None), Some(false));
    }
}

#[test]
fn process_without_a_token_sends_its_last_one() {
    let command = Running::new(Caller::Operator);
    for left in [Some("the-token-of-the-operators"), Some(""), None] {
        command.change("operator", left);
        let header = command.credentials.tokens().header.clone().unwrap();
        assert_eq!(bearer(header.as_bytes()), Some(SECOND.as_bytes()));
    }
}

#[test]
fn file_that_is_briefly_blank_locks_nobody_out() {
    for blank in [Some(""), None] {
        let node = Running::new(Caller::IndexNode);
        let reread = || node.credentials.shared.tokens.0.reread(false);
        node.save("cluster", blank);
        (0..4).for_each(|_| assert_eq!(reread(), Reread::Unsettled));
        node.save("cluster", Some(FIRST));
        assert_eq!(reread(), Reread::Unchanged);
        node.save("cluster", blank);
        (0..6).for_each(|_| drop(reread()));
        assert!(!node.credentials.is_cluster_token(FIRST.as_bytes()));
    }
}

#[test]
fn invalid_line_stops_no_start() {
    let tokens = parse(Caller::Agent, &format!("'short'\n{FIRST}")).unwrap();
    assert!(tokens.matches(FIRST.as_bytes()) && !tokens.matches(b"short"));
}
