//! Reads hosts from an argument, or from the file that the argument names.

use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

use anyhow::ensure;
use cairn_cli::output;
use cairn_net::security::read_text_file;

use super::address::Address;

/// Usual names of files with hosts. A host may have such a name too.
const FILE_NAMES: [&str; 2] = ["hosts", "hostfile"];
/// Endings of files with hosts. None is a top-level domain.
const FILE_ENDINGS: [&str; 11] = [
    "txt", "csv", "tsv", "list", "lst", "ini", "cfg", "conf", "json", "yaml", "yml",
];
/// Headers of a column of hosts.
const HEADERS: [&str; 9] = [
    "host",
    "hosts",
    "hostname",
    "hostnames",
    "name",
    "node",
    "nodes",
    "address",
    "ip",
];

/// The hosts of one argument.
#[derive(Clone, Debug)]
pub struct HostList(Vec<Address>);

impl HostList {
    /// The hosts of all arguments of an option. An option that is given must name a host.
    pub fn join(option: &str, lists: Vec<Self>) -> anyhow::Result<Vec<Address>> {
        let is_given = !lists.is_empty();
        let hosts: Vec<Address> = lists.into_iter().flat_map(|list| list.0).collect();
        ensure!(
            !is_given || !hosts.is_empty(),
            "{option} is empty; name at least one host"
        );
        let names = hosts.iter().map(Address::to_string);
        for name in names.filter(|name| FILE_NAMES.contains(&name.as_str())) {
            output::note(format!(
                "warning: {name} is taken as a host; if you meant a file, check its path"
            ));
        }
        Ok(hosts)
    }
}

impl FromStr for HostList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let path = Path::new(text.trim());
        if !path.exists() || path.is_dir() || text.parse::<IpAddr>().is_ok() {
            // The shell splits `$(cat FILE)` into words, so a comment's other words would become hosts.
            if text.contains('#') && !text.contains('\n') {
                return Err("this starts a comment; give the name of the file instead of its words".into());
            }
            return parse(text).map(Self);
        }
        read(path).map(Self).map_err(|problem| match host(text.trim()) {
            Ok(host) => format!("{problem}. If you mean the host {host}, end its name with a dot"),
            Err(_) => problem,
        })
    }
}

fn read(path: &Path) -> Result<Vec<Address>, String> {
    let content = read_text_file(path).map_err(|error| format!("cannot read this file: {error}"))?;
    match parse(&String::from_utf8_lossy(&content)) {
        Ok(hosts) if hosts.is_empty() => Err("this file has no hosts; write one a line".into()),
        hosts => hosts.map_err(|problem| format!("in this file, {problem}")),
    }
}

/// Reads one line of hosts, one host a line, or a table with a header.
fn parse(text: &str) -> Result<Vec<Address>, String> {
    // Spreadsheets name their separator in a line of its own.
    let has_content = |line: &&str| !matches!(words(line)[..], [] | ["sep="]);
    let lines: Vec<&str> = text.split(['\n', '\r']).filter(has_content).collect();
    let cells = match &lines[..] {
        [header, rows @ ..] if text.contains(['\n', '\r']) && words(header).iter().any(is_header) => {
            host_column(header, rows)?
        }
        [line] => words(line),
        lines => lines.to_vec(),
    };
    // Without a header, the second word of a line may be a GPU type as well as a host.
    let only_host = |cell: &str| match words(cell)[..] {
        [word] => host(word),
        _ => Err(format!(
            "{cell:?} isn't one host; write one host a line, and # before a comment"
        )),
    };
    cells.into_iter().map(only_host).collect()
}

fn is_header(word: &&str) -> bool {
    HEADERS.iter().any(|header| header.eq_ignore_ascii_case(word))
}

/// The cells under the only header that means hosts.
fn host_column<'a>(header: &'a str, rows: &[&'a str]) -> Result<Vec<&'a str>, String> {
    let separator = header.chars().find(|letter| ",;\t".contains(*letter));
    let cells = |line: &'a str| separator.map_or_else(|| words(line), |separator| line.split(separator).collect());
    let names = cells(header);
    let means_hosts = |at: &usize| matches!(&words(names[*at])[..], words @ [_, ..] if words.iter().all(is_header));
    let [column] = Vec::from_iter((0..names.len()).filter(means_hosts))[..] else {
        return Err(format!(
            "the header {header:?} doesn't name exactly one column of hosts; write one host a line"
        ));
    };
    let cell = |row: &&'a str| match cells(row) {
        cells if cells.len() == names.len() => Ok(cells[column]),
        _ => Err(format!(
            "the line {row:?} doesn't fit the header {header:?}; write one host a line"
        )),
    };
    rows.iter().map(cell).collect()
}

/// The words of a line without its comment, quotes and the `slots=N` of MPI's host files.
fn words(line: &str) -> Vec<&str> {
    let content = line.split('#').next().unwrap_or_default();
    let words = content.split(|letter: char| letter.is_whitespace() || ",;\"'\u{feff}\u{200b}".contains(letter));
    words
        .filter(|word| !word.is_empty() && !word.starts_with("slots="))
        .collect()
}

fn host(word: &str) -> Result<Address, String> {
    let ending = word.rsplit_once('.').unwrap_or_default().1;
    if FILE_ENDINGS.iter().any(|known| known.eq_ignore_ascii_case(ending)) {
        return Err(format!(
            "{word} looks like a file; check its path, and give it as an argument of its own"
        ));
    }
    let inner = word.trim_matches(['[', ']']);
    if inner.parse::<IpAddr>().is_ok() {
        inner.parse()
    } else {
        word.parse()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn random_spellings_give_the_same_hosts() {
        for seed in 0..500 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut pick = |choices: &[&'static str]| choices[random.random_range(0..choices.len())];
            let between = pick(&[
                " ",
                ",",
                " ; ",
                "\t",
                "\n",
                "\r",
                ",\r\n\r\n",
                " # a, b\n",
                " slots=8\n",
            ]);
            let (mut text, mut hosts) = (pick(&["", "\u{feff}", "# GPU hosts\n"]).to_owned(), Vec::new());
            for _ in 0..=seed % 5 {
                let (host, quote) = (
                    pick(&["a", "GPU-1.test.", "192.0.2.1", "2001:db8::1"]),
                    pick(&["", "\"", "'"]),
                );
                text.extend([quote, host, quote, between]);
                hosts.push(host.parse::<Address>().unwrap());
            }
            assert_eq!(parse(&text), Ok(hosts), "seed {seed}: {text:?}");
        }
    }
}
