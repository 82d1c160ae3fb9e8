//! Follows random edits of a file, and compares each state with the one before it and with a restart.

use std::collections::HashMap;

use super::super::{SecretRules, SecretSet};
use super::released::{Kind, known_lines, named_as_weak};
use super::*;

const SETTINGS: [&str; 3] = ["api_key_file", "operator_token_file", "password_file"];

/// Adds, deletes, moves or comments out a line. No line is there twice, and a file stays below the limit of secrets.
fn edit(state: &mut u64, lines: &mut Vec<String>, known: &[(Kind, &str)]) {
    let at = random(state) % lines.len().max(1);
    match random(state) % 6 {
        0 if !lines.is_empty() => drop(lines.remove(at)),
        1 if !lines.is_empty() => lines[at].insert(0, '#'),
        2 if !lines.is_empty() => lines.swap(0, at),
        _ if lines.len() == 6 => drop(lines.remove(at)),
        _ => {
            let (_, line) = known[random(state) % known.len()];
            if !lines.iter().any(|listed| listed == line) {
                lines.insert(random(state) % (lines.len() + 1), line.to_owned());
            }
        }
    }
}

fn admits(file: &SecretFile, number: usize) -> bool {
    file.secrets.iter().any(|secret| secret.number == number)
}

#[test]
fn line_keeps_its_verdict_and_warnings_name_a_restart() {
    let known = known_lines();
    let (mut closed, mut opened) = (0, 0);
    for seed in 0..240 {
        let (state, setting) = (&mut { seed }, SETTINGS[seed as usize % SETTINGS.len()]);
        let (mut lines, mut file) = (Vec::new(), SecretFile::default());
        let mut before = HashMap::<String, bool>::new();
        for _ in 0..12 {
            (0..=random(state) % 2).for_each(|_| edit(state, &mut lines, &known));
            if random(state).is_multiple_of(4) {
                file = file.edited(b"", setting);
                assert!(file.secrets.is_empty());
            }
            let content = lines.join(pick(state, &["\n", "\r\n"]));
            file = file.edited(content.as_bytes(), setting);
            assert_eq!(file.edited(content.as_bytes(), setting), file);
            let restarted = SecretFile::parse(content.as_bytes(), setting);
            let warnings = format!("{:?}", file.warnings(Path::new("file")));
            let mut differs = false;
            for (line, number) in lines.iter().zip(1..) {
                let case = format!("seed {seed}, line {number} of {lines:?}");
                let (now, then) = (admits(&file, number), admits(&restarted, number));
                assert_eq!(now, before.get(line).copied().unwrap_or(then), "{case}");
                assert_eq!(file.numbers.closed_by_restart.contains(&number), now && !then, "{case}");
                assert_eq!(file.numbers.opened_by_restart.contains(&number), then && !now, "{case}");
                let is_weak = known.contains(&(Kind::Other, line));
                assert!(!now || !is_weak || named_as_weak(&file).contains(&number), "{case}");
                differs |= now != then;
                closed += usize::from(now && !then);
                opened += usize::from(then && !now);
            }
            assert_eq!(warnings.contains("after a restart"), differs, "seed {seed}: {lines:?}");
            let is_listed = |secret: &Secret| lines[secret.number - 1].trim().as_bytes() == secret.line();
            assert!(file.secrets.iter().all(is_listed), "seed {seed}: {lines:?}");
            // A file without lines may be a save in progress.
            if lines.iter().any(|line| !line.starts_with('#')) {
                before = HashMap::from_iter(lines.iter().cloned().zip((1..).map(|number| admits(&file, number))));
            }
        }
    }
    assert!(closed > 80 && opened > 80, "{closed}, {opened}");
}

#[test]
fn token_is_valid_while_listed_despite_any_fault() {
    let known = known_lines();
    let rules = SecretRules {
        setting: "cluster_token_file",
        noun: "token",
        fits: u8::is_ascii_graphic,
    };
    let mut faults = 0;
    for seed in 0..150 {
        let state = &mut { seed };
        let (mut lines, mut set) = (Vec::new(), SecretSet::default());
        let mut before = HashMap::<String, bool>::new();
        let mut ever_valid = Vec::new();
        for _ in 0..12 {
            edit(state, &mut lines, &known);
            if random(state).is_multiple_of(5) {
                set = set.edited(&Err("can't be read".into()), rules, |_| false);
                assert!(set.count() == 0 && set.problem().is_some());
            }
            set = set.edited(&Ok(lines.join("\n").into_bytes()), rules, |_| false);
            faults += usize::from(set.problem().is_some() && set.count() > 0);
            let is_valid = |line: &str| set.matches(line.trim().as_bytes());
            for (line, was_valid) in &before {
                let case = format!("seed {seed}: {line} in {lines:?}");
                assert_eq!(is_valid(line), *was_valid && lines.contains(line), "{case}");
            }
            before = HashMap::from_iter(lines.iter().map(|line| (line.clone(), is_valid(line))));
            ever_valid.extend(lines.iter().filter(|line| is_valid(line)).cloned());
            let is_sent = |line: &String| {
                set.to_send()
                    .is_some_and(|sent| Secret::readings_of(line.trim().as_bytes()).contains(&sent))
            };
            assert!(
                ever_valid.is_empty() || ever_valid.iter().any(is_sent),
                "seed {seed}: {lines:?}"
            );
        }
    }
    assert!(faults > 20, "{faults}");
}

#[test]
fn remedy_of_the_warning_survives_a_restart() {
    for old in [
        "support-team-prod-2026",
        "Zx81kQp0Lm3V",
        "p@ssw0rd!2026",
        "correct horse battery staple",
    ] {
        let alone = SecretFile::parse(old.as_bytes(), "api_key_file");
        let commented = alone.edited(format!("{old} # old\n{KEY}").as_bytes(), "api_key_file");
        assert_eq!(
            (commented.secrets.len(), &commented.numbers.closed_by_restart),
            (2, &vec![1])
        );
        let content = format!("\"{old}\"\n{KEY}");
        let quoted = commented.edited(content.as_bytes(), "api_key_file");
        assert_eq!(quoted, SecretFile::parse(content.as_bytes(), "api_key_file"));
        assert_eq!(quoted.secrets[0].value(), old.as_bytes());
    }
}
