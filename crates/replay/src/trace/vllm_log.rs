//! Reads vLLM's server log. With `--enable-log-requests` the log contains each prompt; newer versions write prompts
//! only at log level DEBUG.

use std::collections::HashMap;

use super::clock::Arrival;
use super::date::parse_date_time;
use super::error::{TraceError, invalid};
use super::lines::Lines;
use super::prompt::Prompt;
use super::reading::{Facts, Reading};
use super::unpack::Content;

/// Strings that identify the start of a log: requests, lines of the HTTP server, or messages of the server's start.
const MARKS: [&str; 4] = [
    "Received request ",
    "\"POST /v1/",
    "vLLM API server",
    "Started server process",
];
/// A leap year, for dates without a year.
const YEAR: i64 = 2024;

/// Whether a text is a server log.
pub(super) fn is_log(start: &[u8]) -> bool {
    MARKS
        .iter()
        .any(|mark| memchr::memmem::find(start, mark.as_bytes()).is_some())
}

/// A prompt as found in a log line.
enum Logged {
    Tokens(Vec<u32>),
    Text(String),
}

/// Reads times without a year and without fractions.
#[derive(Default)]
struct LogTime {
    year: i64,
    month: i64,
    last: i64,
}

/// Adds the requests of a log.
pub(super) fn read(input: Content<'_>, reading: &mut Reading<'_>) -> Result<(), TraceError> {
    reading.origin.set_format("vLLM log");
    let mut has_prompts = false;
    let (mut times, mut details) = (LogTime::default(), HashMap::new());
    // Row of each request whose output wasn't logged yet.
    let mut open: HashMap<String, usize> = HashMap::new();
    let mut lines = Lines::new(input);
    while let Some((line, text)) = lines.next()? {
        if let Some((head, rest)) = text.split_once("Received request ")
            && let Some((id, rest)) = rest.split_once(": ")
        {
            let prompt = logged_prompt(rest).or_else(|| details.remove(id));
            let Some(prompt) = prompt else {
                reading.leave_unread("whose prompt wasn't logged");
                continue;
            };
            has_prompts = true;
            let facts = Facts {
                request_ids: Vec::new(),
                arrival: times.parse(head).map_or(Arrival::Unknown, Arrival::Date),
                input: None,
                output: None,
                output_text: None,
                ids: Vec::new(),
                prompt: Some(match &prompt {
                    Logged::Tokens(tokens) => Prompt::Tokens(tokens.clone()),
                    Logged::Text(text) => Prompt::Text(text),
                }),
                session: "",
                model: "",
                class: "",
                salt: &adapter(rest).unwrap_or_default(),
            };
            let row = reading.builder.rows().len();
            reading.request(line, facts)?;
            if reading.builder.rows().len() > row {
                open.insert(id.to_owned(), row);
            }
        } else if let Some((_, rest)) = text.split_once("Request ")
            && let Some((id, rest)) = rest.split_once(" details: ")
        {
            details.extend(logged_prompt(rest).map(|prompt| (id.to_owned(), prompt)));
        } else if let Some((_, rest)) = text.split_once("Generated response ")
            && let Some((id, rest)) = rest.split_once(": output: ")
            && !id.ends_with("(streaming delta)")
        {
            let id = id.split(' ').next().unwrap_or(id);
            let row = open.remove(id).or_else(|| open.remove(&format!("{id}-0")));
            let tokens = list_after(rest, "output_token_ids: ").map(|tokens| tokens.len());
            let text = || unquote(rest).and_then(|text| reading.count_tokens(&text));
            if let (Some(row), Some(tokens)) = (row, tokens.or_else(text)) {
                reading.set_output(row, tokens);
            }
        }
    }
    if !has_prompts {
        let problem = "has no prompts; start vLLM with --enable-log-requests and VLLM_LOGGING_LEVEL=DEBUG to log them";
        return Err(invalid(0, "the vLLM log", problem));
    }
    Ok(())
}

/// The name of a request's adapter, which is at the end of the line.
fn adapter(text: &str) -> Option<String> {
    unquote(text.rsplit_once("lora_request: ")?.1.split_once("lora_name=")?.1)
}

/// Finds the prompt in a line: the token ids if present, else the text.
fn logged_prompt(text: &str) -> Option<Logged> {
    if let Some(tokens) = list_after(text, "prompt_token_ids: ") {
        return Some(Logged::Tokens(tokens));
    }
    unquote(text.strip_prefix("prompt: ")?).map(Logged::Text)
}

/// Parses the list of numbers after the last `name`. Earlier text can belong to a prompt.
fn list_after(text: &str, name: &str) -> Option<Vec<u32>> {
    let (_, list) = text.rsplit_once(name)?;
    let (list, _) = list.strip_prefix('[')?.split_once(']')?;
    let numbers = list.split(',').map(|number| number.trim().parse().ok());
    numbers.collect()
}

/// Decodes the string literal at the start of a text, in the format of Python's `repr`.
fn unquote(text: &str) -> Option<String> {
    let mut letters = text.chars();
    let quote = letters.next().filter(|letter| matches!(letter, '\'' | '"'))?;
    let mut out = String::new();
    loop {
        match letters.next()? {
            '\\' => {
                let digits = match letters.next()? {
                    'n' => {
                        out.push('\n');
                        continue;
                    }
                    'r' => {
                        out.push('\r');
                        continue;
                    }
                    't' => {
                        out.push('\t');
                        continue;
                    }
                    'x' => 2,
                    'u' => 4,
                    'U' => 8,
                    other => {
                        out.push(other);
                        continue;
                    }
                };
                let code: String = letters.by_ref().take(digits).collect();
                let letter = u32::from_str_radix(&code, 16).ok().and_then(char::from_u32);
                out.push(letter.unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            letter if letter == quote => return Some(out),
            letter => out.push(letter),
        }
    }
}

impl LogTime {
    /// Finds the time in the start of a line. Lines of the same second are kept in order by added microseconds.
    fn parse(&mut self, head: &str) -> Option<i64> {
        let words: Vec<&str> = head.split_whitespace().collect();
        let full = words.iter().find_map(|word| parse_date_time(word)?.ok());
        let pair = || words.windows(2).find_map(|pair| parse_date_time(&pair.join(" "))?.ok());
        let short = full
            .or_else(pair)
            .or_else(|| words.windows(2).find_map(|pair| self.without_year(pair[0], pair[1])));
        let time = short?;
        self.last = if time <= self.last && self.last - time < 1_000_000 {
            self.last + 1
        } else {
            time
        };
        Some(self.last)
    }

    /// Parses `MM-DD HH:MM:SS`.
    fn without_year(&mut self, date: &str, time: &str) -> Option<i64> {
        let month = date.split_once('-')?.0.parse().ok()?;
        let year = self.year + i64::from(self.month == 12 && month == 1);
        let time = parse_date_time(&format!("{}-{date} {time}", YEAR + year))?.ok()?;
        (self.year, self.month) = (year, month);
        Some(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_strings_are_decoded() {
        for (text, expected) in [
            (r"'a\nb\\ \'c\' \x41\u00e9', params: 'x'", "a\nb\\ 'c' Aé"),
            (r#""it's", x"#, "it's"),
        ] {
            assert_eq!(unquote(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!((unquote("None, params"), unquote("'open")), (None, None));
    }

    #[test]
    fn times_without_year_go_on_after_new_year() {
        let mut times = LogTime::default();
        let mut at = |head: &str| times.parse(head).unwrap();
        let (last, first) = (
            at("INFO 12-31 23:59:59 [logger.py:40] "),
            at("(APIServer pid=1) INFO 01-01 00:00:01 [a] "),
        );
        assert_eq!(first - last, 2_000_000);
        assert_eq!(at("INFO 01-01 00:00:01 [a] ") - first, 1);
    }
}
