mod edits;
mod released;

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE};

use super::*;

const KEY: &str = "0123456789abcdef";
/// The ways to write a key, which is `{}`.
const FORMS: [&str; 15] = [
    "{}",
    "\u{feff}{}\t",
    "\u{b}{}\u{a0}",
    "{} # alice",
    "{}\t#alice's",
    "\"{}\"",
    "'{}' # alice",
    "“{}”",
    "API_KEY={}",
    "API_KEY_OLD={}",
    "export OPENAI_API_KEY=\"{}\"  # alice",
    "api_key = '{}'",
    "  apiKey2: {}",
    "x-api-key: {}",
    "Bearer {}",
];
/// Lines that clearly have no key.
const WITHOUT_KEY: [&str; 10] = [
    "",
    "# support",
    "  #0123456789abcdef",
    "// support",
    "; support",
    "\"\"",
    "API_KEY=",
    "API_KEY= # revoked",
    "API_KEY_OLD=",
    "token:",
];
/// Values that are no key in any of the forms, one a line.
const STAND_INS: &str = r"<no value>
sk-<no value>
<nil>
%!s(<nil>)
map[key:value]
[object Object]
null
None
undefined
true
Bearer
sk-
sk-proj-
sk-{key}
%(key)s
~
${API_KEY}
${API_KEY:-}
sk-${K}
$API_KEY
$key
sk-$SUFFIX
$(cat /run/secrets/key)
`cat key`
%API_KEY%
@api_key@
__API_KEY__
OPENAI_API_KEY
{{ .Data.data.key }}
{{key}}
<%= @key %>
${{ secrets.API_KEY }}
*anchor
os.environ/API_KEY
process.env.apiKey
/run/secrets/api_key
C:\keys\team.txt
meta-llama/Llama-3.1-8B
https://llm.example.com/v1
op://vault/item/credential
vault:secret/data/cairn#key
arn:aws:secretsmanager:us-east-1:123456789012:secret:cairn-AbCdEf
ENC[AES256_GCM,data:Tr7oQx9zL0w=,type:str]
changeme
CHANGE_ME_1234567890
your-api-key-here
sk-placeholder-1234567890abcdef
insert-a-long-random-string-before-deploying
pleasechangemebeforegoingtoproduction
PUT_YOUR_OPENAI_API_KEY_HERE
error-2026-01-04T03:15:15Z
<YOUR KEY>
TODO
sk-...
sk-xxxxxxxxxxxxxxxxxxxx
sk-ab12****************cd34
[REDACTED]";
/// Whole lines that are no key, also if the file has no other.
const OTHER_LINES: &str = r#"MODEL=meta-llama-3-1-8b-instruct
PYTHONDONTWRITEBYTECODE=1
K8S_NAMESPACE=serving
DEBUG=
timeout=30
spring.profiles.active=production
export TZ="UTC"
API_KEY_FILE=key.txt
API_KEY_HEADER=Authorization
USE_API_KEY=1
SORT_KEY=created_at
DB_PASSWORD=postgres
API_KEY_DISABLED=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A
HOST=192.168.100.200:8080
LANGFUSE_PUBLIC_KEY=pk-Zx81kQp0Lm3Vb7Nc2Rt5Yw9A
API_KEY=#revoked
API_KEY=xxxxxxxxxxxxxxxxxxxxxxxx
API_KEY=ask Alice
api_key: !secret cairn
api_key: >-
unset OPENAI_API_KEY
set -a
$env:MODEL="gpt"
[default]
---
{
},
"model": "gpt-4o",
"model":"gpt-4o"
{"api_key":"Zx81kQp0Lm3Vb7Nc2Rt5Yw9A"}
stringData:
  key: cairn-api-key
- support
<html><body>403</body></html>
Error: permission denied
No value found at secret
;Zx81kQp0Lm3Vb7Nc2Rt5Yw9A
//0123456789abcdef0123
0123456789abcdef alice
0123456789abcdef#alice"#;

fn read(content: &str, setting: &str) -> (Vec<String>, Vec<usize>) {
    let file = SecretFile::parse(content.as_bytes(), setting);
    let text = |secret: &Secret| String::from_utf8_lossy(secret.value()).into_owned();
    (file.secrets.iter().map(text).collect(), file.numbers.doubtful)
}

fn keys(content: &str) -> Vec<String> {
    read(content, "api_key_file").0
}

/// SplitMix64.
fn random(state: &mut u64) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize
}

fn pick<'a>(state: &mut u64, from: &[&'a str]) -> &'a str {
    from[random(state) % from.len()]
}

fn random_text(state: &mut u64, alphabet: &[u8], len: usize) -> String {
    String::from_iter((0..len).map(|_| char::from(alphabet[random(state) % alphabet.len()])))
}

/// A key as the usual tools make it.
fn random_key(state: &mut u64) -> String {
    let bytes = Vec::from_iter((0..24 + random(state) % 25).map(|_| random(state) as u8));
    let hex = random_text(state, b"0123456789abcdef", 32);
    match random(state) % 6 {
        0 => STANDARD.encode(bytes),
        1 => URL_SAFE.encode(bytes),
        2 => format!("sk-{}", STANDARD.encode(bytes)),
        3 => STANDARD_NO_PAD.encode(bytes),
        4 => [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
        _ => hex,
    }
}

#[test]
fn random_files_admit_their_keys_and_name_the_other_lines() {
    let state = &mut 1;
    let (stand_ins, other_lines) = (Vec::from_iter(STAND_INS.lines()), Vec::from_iter(OTHER_LINES.lines()));
    for _ in 0..3_000 {
        let (mut content, mut keys, mut doubtful) = (String::new(), Vec::new(), Vec::new());
        let end = pick(state, &["\n", "\r\n", "\r"]);
        for number in 1..=random(state) % 6 {
            let (form, key) = (pick(state, &FORMS), random_key(state));
            let kind = random(state) % 6;
            content += &match kind {
                0 => pick(state, &WITHOUT_KEY).to_owned(),
                1 => format!("#{}", form.replace("{}", &key)),
                2 => form.replace("{}", pick(state, &stand_ins)),
                3 => pick(state, &other_lines).to_owned(),
                _ => form.replace("{}", &key),
            };
            content += end;
            doubtful.extend(matches!(kind, 2 | 3).then_some(number));
            keys.extend((kind > 3).then_some(key));
        }
        assert_eq!(read(&content, "api_key_file"), (keys, doubtful), "{content}");
    }
}

#[test]
fn line_in_doubt_admits_nobody_in_any_kind_of_file() {
    let in_forms = STAND_INS
        .lines()
        .flat_map(|value| FORMS.map(|form| form.replace("{}", value)));
    for line in in_forms.chain(OTHER_LINES.lines().map(str::to_owned)) {
        for setting in ["api_key_file", "operator_token_file", "password_file"] {
            assert_eq!(read(&line, setting), (vec![], vec![1]), "{setting}: {line}");
        }
    }
}

#[test]
fn random_passwords_with_signs_are_rarely_in_doubt() {
    let state = &mut 3;
    let printable = Vec::from_iter((b'!'..=b'~').filter(|byte| !b"#'".contains(byte)));
    let (mut plain, mut quoted) = (0, 0);
    for _ in 0..4_000 {
        let password = random_text(state, &printable, 24);
        plain += usize::from(keys(&password) != [password.as_str()]);
        quoted += usize::from(keys(&format!("'{password}'")) != [password.as_str()]);
    }
    assert!(plain < 120 && quoted < 20, "{plain}, {quoted}");
}

#[test]
fn damaged_files_have_no_empty_secret() {
    let state = &mut 2;
    for _ in 0..5_000 {
        let mut content = pick(state, &FORMS).replace("{}", "k").into_bytes();
        let at = random(state) % content.len();
        content[at] = b"#=: \"'\n\xff\xe2"[random(state) % 9];
        content.truncate(1 + random(state) % (content.len() + 3));
        for secret in SecretFile::parse(&content, "api_key_file").secrets {
            assert!(secret.matches(secret.line()) && !secret.matches(b""));
        }
    }
}

#[test]
fn client_may_send_the_key_or_its_own_line() {
    let secret = &SecretFile::parse(format!("API_KEY={KEY}").as_bytes(), "api_key_file").secrets[0];
    for form in FORMS.into_iter().chain(["ALICE={}"]) {
        assert!(secret.matches(form.replace("{}", KEY).as_bytes()), "{form}");
        assert!(!secret.matches(form.replace("{}", &KEY[1..]).as_bytes()), "{form}");
    }
    for other in WITHOUT_KEY {
        assert!(!secret.matches(other.as_bytes()), "{other}");
    }
}

#[test]
fn keys_that_people_choose_admit_their_clients() {
    for key in [
        "a#b",
        "ABC==",
        "YWJjZGU=",
        "a=b",
        "key:1",
        "//aB3x",
        "a\"b\"",
        "\"a\"b",
        "secret",
        "sk-1234",
        "p@ssw0rd!",
        "schlüssel",
        "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
        "JBSWY3DPEHPK3PXPJBSWY3DPEHPK3PXPJBSWY3A=",
        "correct horse battery staple",
    ] {
        assert_eq!(keys(key), [key]);
    }
    for key in ["#a #b", "a b", "ABC=", "AB=c", ";a"] {
        assert_eq!(keys(&format!("'{key}'")), [key]);
    }
}

#[test]
fn other_lines_decide_whether_a_line_is_in_doubt() {
    for (text, admitted, doubtful) in [
        ("Research\n{}", 1, vec![1]),
        ("customer-support-team\n{}", 1, vec![1]),
        ("the key of Alice\n{}", 1, vec![1]),
        ("'short'\n{}", 2, vec![]),
        ("sk-1234\n{}", 2, vec![]),
        ("old\nnew", 2, vec![]),
        ("[\n\"gpt\"\n]", 0, vec![1, 2, 3]),
        ("id: |\n  {}", 0, vec![1, 2]),
        (
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n{}",
            1,
            vec![1, 2, 3],
        ),
        ("ALICE_KEY={}\nBOB_KEY={}\n{}\nDB_PASSWORD={}", 3, vec![4]),
        ("STRIPE_API_KEY={}\nOPENAI_API_KEY={}", 1, vec![1]),
        ("STRIPE_API_KEY={}\nOPENAI_API_KEY=", 0, vec![1]),
        ("ANTHROPIC_AUTH_TOKEN={}\nSLACK_KEY={}", 1, vec![2]),
    ] {
        let (keys, found) = read(&text.replace("{}", KEY), "api_key_file");
        assert_eq!((keys.len(), found), (admitted, doubtful), "{text}");
    }
    let shared = format!("METRICS_TOKEN=m{KEY}\nOPERATOR_TOKEN=o{KEY}\nAPI_KEY={KEY}");
    assert_eq!(read(&shared, "operator_token_file").0, [format!("o{KEY}")]);
}

#[test]
fn unguessable_value_is_a_secret_despite_name_and_words() {
    let state = &mut 4;
    let names = [
        "",
        "API_KEY=",
        "ALICE=",
        "export LLM_CREDENTIAL=",
        "team.a = ",
        "bob: ",
        "GITHUB_BOT_KEY=",
        "HF_TOKEN=",
    ];
    let words = ["", "sk-error-triage-", "your_", "changeme", "xxx-", "not-found."];
    for _ in 0..700 {
        let value = format!("{}{}", pick(state, &words), random_key(state));
        let line = format!("{}{value}", pick(state, &names));
        for setting in ["api_key_file", "operator_token_file", "password_file"] {
            let file = SecretFile::parse(line.as_bytes(), setting);
            let is_admitted = |sent: &String| file.secrets.iter().any(|secret| secret.matches(sent.as_bytes()));
            assert!(is_admitted(&value) && is_admitted(&line), "{setting}: {line}");
            assert!(released::named_as_weak(&file).is_empty(), "{line}");
        }
    }
}

#[test]
fn other_secret_next_to_a_key_stays_in_doubt() {
    const OTHER: &str = "Zx81kQp0Lm3Vb7Nc2Rt5Yw9A";
    let key = random_key(&mut 5);
    for other in [
        "HF_TOKEN",
        "AWS_SECRET_ACCESS_KEY",
        "OPENAI_ORG_ID",
        "clientId",
        "REDIS_PASS",
        "REDIS_AUTH",
        "PGPASSWORD",
        "GH_PAT",
        "SECRET_KEY_BASE",
        "SECRET_BASE",
        "GITLAB_PAT",
        "DOCKER_AUTH",
    ] {
        for (line, admitted) in [
            ("{}", 1),
            ("API_KEY={}", 1),
            ("ALICE={}", 1),
            ("#{}", 0),
            ("# API_KEY={}", 0),
            ("API_KEY=", 0),
        ] {
            let content = format!("{other}={OTHER}\n{}", line.replace("{}", &key));
            assert_eq!(
                read(&content, "api_key_file"),
                (vec![key.clone(); admitted], vec![1]),
                "{content}"
            );
        }
    }
    assert_eq!(
        keys(&format!("Team\n#ALICE={KEY}{KEY}\nALICE={key}\nBOB={OTHER}")),
        [&key, OTHER]
    );
}

#[test]
fn public_value_is_no_key_and_opens_no_other_line() {
    const LABEL: &str = "north-europe-retail-search-ranking";
    const SHA: &str = "4f943a80d47b57ba78d6fff57b31677ff8e7afa1";
    let key = random_key(&mut 5);
    for (name, value) in [
        ("CLIENT_ID", "3f2504e0-4f89-41d3-9a0c-0305e82c3301"),
        ("clientId", SHA),
        ("PROJECT_ID", LABEL),
        ("GIT_COMMIT", SHA),
        ("gitCommit", SHA),
        ("export IMAGE_SHA256", SHA),
        ("CONFIG_HASH", "Zx81kQp0Lm3Vb7Nc2Rt5Yw9A"),
        ("model.checksum", SHA),
        ("TEAM", LABEL),
        ("K8S_NAMESPACE", LABEL),
        ("OPENAI_ORG_ID", "org-Zx81kQp0Lm3Vb7Nc2Rt5Yw9A"),
        ("TENANT", "3f2504e0-4f89-41d3-9a0c-0305e82c3301"),
        ("BUILD", SHA),
        ("APP_VERSION", SHA),
        ("OPENAI_PROJECT", "proj_Zx81kQp0Lm3Vb7Nc2Rt5Yw9A"),
        ("HOST", "i-0a1b2c3d4e5f67890.ec2.internal"),
        ("NODE", "i-0f3c9a7e51d24b86c"),
        ("NODE_NAME", "aks-gpu-38472910-vmss00000a"),
        ("POD_NAME", "llm-7d9f8b6c5d-x2k9p"),
        ("MODEL", "ft:gpt-4o-mini-2024-07-18:acme::9zKq3XbT7wLm"),
        ("SERVICE_ACCOUNT", "104729385610293847561"),
        ("CF_ZONE", SHA),
        ("AZURE_SUBSCRIPTION", "3f2504e0-4f89-41d3-9a0c-0305e82c3301"),
        ("OPENAI_ENGINE", "ft:gpt-4o-mini-2024-07-18:acme::9zKq3XbT7wLm"),
        ("DRAFT", "us.anthropic.claude-3-5-sonnet-20241022-v2:0"),
        ("GATEWAY", "llm-gw7.eu1.k8s.p5en48xl.acme.io:8443"),
        ("LEADER", "router-7d9f8b6c5d-x2k9p"),
        ("ENGINE", &format!("vllm/vllm-openai@sha256:{SHA}")),
        ("CREATED", "2026-11-03T14:22:51.902748163Z"),
    ] {
        let line = format!("{name}={value}");
        for setting in ["api_key_file", "operator_token_file", "password_file"] {
            assert_eq!(read(&line, setting), (vec![], vec![1]), "{line}");
        }
        assert_eq!(keys(&format!("{line}\nALICE={key}")), [key.as_str()], "{line}");
    }
    assert!(keys(&format!("TEAM={LABEL}\nHF_TOKEN={key}")).is_empty());
    assert_eq!(keys(&format!("TEAM={key}")), [key]);
}

#[test]
fn line_that_may_be_a_key_opens_no_secret_of_another_service() {
    let secret = random_key(&mut 7);
    for line in [
        "quartz zephyr lantern falcon saddle",
        "DAVE_KEY=kettle ember saddle ripple basket harbor drift",
        "CAROL_KEY=oragjtNhPX1Z",
        "PEPPER_NICKEL_GRAVEL_ORCHID_INSERT_HERE",
        "Zx81kQp0Lm3Vb7Nc2Rt5Yw9A alice",
        "ALICE=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A (laptop)",
        "REVOKED_KEY=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A",
        "CAROL_TOKEN=oragjtNhPX1Z",
        "ALICE=sk-1234",
        "LLM_CREDENTIAL=sk-1234",
        "ALICE=\"correct horse battery staple\"",
        "TEAM_API_KEY=${MASTER}",
        "<no value>",
        "# API_KEY=sk-1234",
        "#sk-1234",
        "#sk-local-dev",
        "#abc",
        "# changeme",
        "# <your-api-key>",
        "# API_KEY=",
        "# Zx81kQp0Lm3Vb7Nc2Rt5Yw9A alice",
        "# ALICE=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A (laptop)",
        "## API_KEY=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A",
        "REDIS_AUTH=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A",
        "SECRET_KEY_BASE=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A",
    ] {
        assert!(!keys(&format!("{line}\nHF_TOKEN={secret}")).contains(&secret), "{line}");
    }
    for line in ["MODEL=llama", "# the key of our bot", "# ------", "#!/bin/sh"] {
        assert_eq!(keys(&format!("{line}\nHF_TOKEN={secret}")), [secret.as_str()], "{line}");
    }
    for holder in ["KNOWLEDGE_BASE", "GITLAB_CI", "DOCKER_AGENT"] {
        let file = format!("ALICE=Zx81kQp0Lm3Vb7Nc2Rt5Yw9A\n{holder}={secret}");
        assert!(keys(&file).contains(&secret), "{holder}");
    }
}

#[test]
fn repetition_makes_no_secret_strong() {
    for key in [
        "0123456789abcdef0123456789abcdef",
        "12345678901234567890123456789012",
        "abc123abc123abc123abc123",
        "test1234test1234",
        "P@ssw0rdP@ssw0rd",
    ] {
        let file = SecretFile::parse(key.as_bytes(), "api_key_file");
        assert_eq!(released::named_as_weak(&file), [1], "{key}");
    }
    assert!(keys("changeme-abc123abc123abc123").is_empty());
}

#[test]
fn variable_that_is_named_after_cairn_displaces_unknown_ones() {
    const OTHER: &str = "Zx81kQp0Lm3Vb7Nc2Rt5Yw9A";
    let key = random_key(&mut 5);
    for (other, own, setting) in [
        ("SENTRY_AUTH", "LLM_CREDENTIAL", "api_key_file"),
        ("STRIPE_SK", "CAIRN_OPERATOR", "operator_token_file"),
        ("GIT_COMMIT", "ALICE", "api_key_file"),
        ("SLACK_WEBHOOK", "ALICE", "api_key_file"),
    ] {
        let content = format!("{other}={OTHER}\n{own}={key}");
        assert_eq!(read(&content, setting), (vec![key.clone()], vec![1]), "{content}");
    }
}

#[test]
fn secret_of_another_service_is_no_key_next_to_a_weak_one() {
    let key = random_key(&mut 5);
    let with_error = "JUNGLE-CANYON-ERROR-FALCON-PEPPER-TIMBER";
    for weak in ["\"support-2026\"", "support-2026", with_error] {
        for name in ["AWS_SECRET_ACCESS_KEY", "HF_TOKEN", "CLIENT_ID"] {
            let content = format!("{weak}\n{name}={key}");
            assert!(!read(&content, "api_key_file").0.contains(&key), "{content}");
        }
    }
}

#[test]
fn end_of_the_key_sends_no_other_setting() {
    let mut choice = SecretToSend::default();
    assert_eq!(choice.choose(b"HF_TOKEN=hf\nAPI_KEY=old\nnext"), Ok(Some(&b"old"[..])));
    assert_eq!(choice.choose(b""), Ok(None));
    assert_eq!(choice.choose(b"HF_TOKEN=hf\nnext"), Ok(Some(&b"next"[..])));
    assert!(choice.choose(b"HF_TOKEN=hf\n#next").is_err());
    assert_eq!(choice.choose(b"HF_TOKEN=hf\nnew"), Ok(Some(&b"new"[..])));
}

#[test]
fn warning_has_numbers_but_no_content() {
    let doubt = |text: &str| SecretFile::parse(text.as_bytes(), "api_key_file").doubt();
    assert_eq!(doubt(KEY), None);
    assert!(doubt("\r\n\r\nMODEL=llama").is_some_and(|doubt| doubt.starts_with("line 3 ") && !doubt.contains("llama")));
    assert!(doubt(&"A=b\n".repeat(10)).is_some_and(|doubt| doubt.contains("7, 8 and 2 more")));
}

#[test]
fn any_text_is_sent_but_no_other_setting() {
    for (content, sent) in [
        ("#pass\n", Some("#pass")),
        ("#old\nKEY=new\nnext", Some("new")),
        ("# none yet", None),
        ("EMPTY", Some("EMPTY")),
        ("pass=word", Some("pass=word")),
        ("ENGINE=0123456789abcdef", Some(KEY)),
        ("MODEL=m\nHF_TOKEN=hf\nVLLM_API_KEY=EMPTY", Some("EMPTY")),
    ] {
        assert_eq!(
            Secret::to_send(content.as_bytes()),
            sent.map(str::as_bytes),
            "{content}"
        );
    }
    assert!(keys("#pass\n").is_empty());
}
