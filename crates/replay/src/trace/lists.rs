//! Finds the lists of requests inside a JSON document, and reads the one that `--field requests` names.
//!
//! The document is never held in memory: a walk keeps only the keys above its position.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::BufRead;

use super::Trace;
use super::clock::REQUESTS_MIN;
use super::error::{TraceError, invalid};
use super::fields::is_count;
use super::names::{Field, field};
use super::values::{Values, cut_off};

/// Deepest nesting of a document, as in the parser of records.
const DEPTH_MAX: usize = 128;
/// Most lists that are remembered, and most in a message.
const LISTS_MAX: usize = 1_000;
const SHOWN_MAX: usize = 6;
/// Longest path that a message offers.
const PATH_BYTES_MAX: usize = 256;
/// The part of a path that stands for every key or element.
const ANY: &str = "*";
/// What the keys in an offered path may have besides letters and digits.
const KEY_MARKS: &str = "_-./:@ ";

/// The lists of objects that a file has.
#[derive(Default)]
pub(super) struct DocumentLists {
    /// The key is the path with [`ANY`] for keys that look like ids.
    by_pattern: BTreeMap<String, FoundList>,
    /// Records that were searched for lists.
    documents: usize,
    /// Whether the file had a request, so that its errors have other causes.
    pub(super) has_requests: bool,
    /// Whether the path of `--field requests` led to an object.
    has_match: bool,
}

struct FoundList {
    path: String,
    elements: Elements,
}

#[derive(Clone, Copy, Default)]
struct Elements {
    objects: usize,
    /// Objects that have a prompt or a number of tokens.
    requests: usize,
}

/// A position in a stream of JSON documents.
pub(super) struct Walk<'a> {
    /// The path of the objects to stop at.
    wanted: Option<&'a str>,
    /// The path of the documents themselves.
    base: Option<&'a str>,
    open: Vec<Level<'a>>,
}

/// An object or a list that has begun.
struct Level<'a> {
    /// The key in the object above, if any.
    key: Option<String>,
    /// The position of a list's next element; `None` for an object.
    next: Option<u64>,
    /// Whether no object is around this level.
    is_outermost: bool,
    /// What is left of the wanted path here, for each way in which the path fits so far.
    rests: Vec<&'a str>,
    elements: Elements,
    names_tokens: bool,
}

/// A path in the form that a walk takes. The forms of `jq` and JSONPath, such as `.runs[0].calls[]`, are accepted too.
pub(super) fn normal_path(text: &str) -> String {
    let dotted = text
        .replace("[]", "")
        .replace("[*]", "")
        .replace('[', ".")
        .replace(']', "");
    let dotted = dotted.trim();
    dotted.strip_prefix("$.").unwrap_or(dotted).trim_matches('.').to_owned()
}

/// The rest of a path that begins with this part.
fn after<'a>(path: &'a str, part: &str) -> Option<&'a str> {
    match path.strip_prefix(part)? {
        "" if !part.is_empty() => Some(""),
        rest => rest.strip_prefix('.'),
    }
}

fn names_tokens(key: &str) -> bool {
    // Log probabilities have an object for each token.
    (is_count(key) && !["token", "token_id"].contains(&key))
        || key == "prompt"
        || matches!(field(key), Some((Field::Input | Field::Messages, _)))
}

impl<'a> Level<'a> {
    /// What is left of the wanted path in the member with this key, or else in the list's next element.
    fn enter(&mut self, key: Option<&str>) -> Vec<&'a str> {
        let position = self.next.filter(|_| !self.rests.is_empty()).map(|at| at.to_string());
        self.next = self.next.map(|at| at + 1);
        let mut rests = Vec::new();
        for &rest in &self.rests {
            let first = rest.split('.').next().unwrap_or_default();
            // A path leads through all elements of a list, unless its next part stands for elements.
            if key.is_some() || first.parse::<u64>().is_ok() || (first == ANY && !self.is_outermost) {
                let parts = key.or(position.as_deref()).into_iter().chain([ANY]);
                rests.extend(parts.filter_map(|part| after(rest, part)));
            } else {
                rests.push(rest);
            }
        }
        rests.sort_unstable();
        rests.dedup();
        rests
    }
}

impl<'a> Walk<'a> {
    pub(super) fn to(path: &'a str) -> Self {
        Self {
            wanted: Some(path),
            base: None,
            open: Vec::new(),
        }
    }

    /// Moves to the next object at the wanted path, and notes the lists on the way. Returns `false` at the end.
    pub(super) fn seek(
        &mut self,
        values: &mut Values<impl BufRead>,
        lists: &mut DocumentLists,
    ) -> Result<bool, TraceError> {
        while let Some(first) = values.peek()? {
            let line = values.line();
            let wrong = |problem: &str| Err(invalid(line, "the document", problem));
            let in_list = self.open.last().map(|level| level.next.is_some());
            let key = match (first, in_list) {
                (b']', Some(true)) | (b'}', Some(false)) => {
                    values.skip_bracket();
                    self.close(lists);
                    continue;
                }
                (b'"', Some(false)) => Some(values.scalar()?),
                (b'{' | b'[', None) | (_, Some(true)) if first != b'}' => None,
                _ => return wrong("is not valid JSON; check its brackets and quotes"),
            };
            let rests = match self.open.last_mut() {
                Some(level) => {
                    level.names_tokens = level.names_tokens || key.as_deref().is_some_and(names_tokens);
                    level.enter(key.as_deref())
                }
                None => Vec::from_iter(self.wanted),
            };
            let is_wanted = rests.contains(&"");
            match values.peek()? {
                Some(b'{') if is_wanted => {
                    if !std::mem::replace(&mut lists.has_match, true) {
                        lists.forget_all();
                    }
                    return Ok(true);
                }
                Some(b'{' | b'[') if self.open.len() == DEPTH_MAX => {
                    return wrong(&format!(
                        "has more than {DEPTH_MAX} levels; save the requests in a file of their own"
                    ));
                }
                Some(bracket @ (b'{' | b'[')) => {
                    values.skip_bracket();
                    let is_outermost = key.is_none() && self.open.last().is_none_or(|outer| outer.is_outermost);
                    self.open.push(Level {
                        is_outermost,
                        key,
                        next: (bracket == b'[').then_some(0),
                        rests,
                        elements: Elements::default(),
                        names_tokens: false,
                    });
                }
                Some(_) | None => {
                    let is_named_list = key.is_none() && self.wanted.is_some_and(|path| !path.contains(ANY));
                    if values.scalar()? != "null" && is_wanted && is_named_list {
                        return wrong(
                            "has other values than objects in the list of --field requests; name another list",
                        );
                    }
                }
            }
        }
        match self.open.is_empty() {
            true => Ok(false),
            false => Err(cut_off(values.line())),
        }
    }

    fn close(&mut self, lists: &mut DocumentLists) {
        // A user who has named a list needs no advice about the lists next to it.
        let is_needed = self.wanted.is_none() || !lists.has_match;
        if let Some(level) = self.open.last().filter(|level| is_needed && level.elements.objects > 0) {
            let keys = self
                .open
                .iter()
                .filter(|level| !level.is_outermost)
                .map(|level| level.key.as_deref());
            match level.next {
                Some(_) => lists.add(self.base, keys, level.elements),
                // Records under their ids need no path in the two outer levels.
                None if self.open.len() > 2 => lists.add(self.base, keys.chain([Some(ANY)]), level.elements),
                None => {}
            }
        }
        let object = self.open.pop().filter(|level| level.next.is_none());
        let Some((object, outer)) = object.zip(self.open.last_mut()) else {
            return;
        };
        if object
            .key
            .is_none_or(|key| key.contains(|letter: char| letter.is_ascii_digit()))
        {
            outer.elements.objects += 1;
            outer.elements.requests += usize::from(object.names_tokens);
        }
        outer.names_tokens |= object.names_tokens;
    }
}

impl DocumentLists {
    /// Notes the lists in a record, which may be cut off. `base` is the record's own path.
    pub(super) fn search(&mut self, record: &[u8], base: Option<&str>) {
        self.documents += 1;
        let mut walk = Walk {
            wanted: None,
            base,
            open: Vec::new(),
        };
        // The reader of the record reports its faults.
        let _ = walk.seek(&mut Values::new(record), self);
        while !walk.open.is_empty() {
            walk.close(self);
        }
    }

    /// Forgets the lists at these paths, because the file's format reads them.
    pub(super) fn forget(&mut self, paths: &[&str]) {
        for path in paths {
            self.by_pattern.remove(*path);
        }
    }

    /// Forgets all lists, because the file's format or the user says where the requests are.
    pub(super) fn forget_all(&mut self) {
        self.by_pattern.clear();
    }

    /// `keys` lead to the list; `None` stands for an element of another list.
    fn add<'k>(
        &mut self,
        base: Option<&'k str>,
        keys: impl DoubleEndedIterator<Item = Option<&'k str>> + Clone,
        elements: Elements,
    ) {
        let path = |is_literal: fn(char) -> bool| {
            let mut parts = Vec::new();
            for key in keys.clone().rev() {
                match key {
                    Some(key) if key.contains(char::is_alphabetic) && key.chars().all(is_literal) => parts.push(key),
                    Some(_) => parts.push(ANY),
                    // The list would take the next wildcard for itself.
                    None if parts.last() == Some(&ANY) => parts.push(ANY),
                    None => {}
                }
            }
            parts.extend(base);
            parts.reverse();
            parts.join(".")
        };
        // A shell would change other letters, and a number would stand for an element of a list.
        let own = path(|letter| letter.is_alphanumeric() || KEY_MARKS.contains(letter));
        let pattern = path(|letter| letter.is_alphabetic() || KEY_MARKS.contains(letter));
        let is_full = self.by_pattern.len() >= LISTS_MAX && !self.by_pattern.contains_key(&pattern);
        if is_full || own.is_empty() || own.len() > PATH_BYTES_MAX {
            return;
        }
        let list = self.by_pattern.entry(pattern.clone()).or_insert_with(|| FoundList {
            path: own.clone(),
            elements: Elements::default(),
        });
        if list.path != own {
            list.path = pattern;
        }
        list.elements.objects += elements.objects;
        list.elements.requests += elements.requests;
    }

    /// The lists that may hold the requests, the likeliest first.
    fn likely(&self) -> Vec<&FoundList> {
        // The lines of a log have long lists too, such as their messages.
        let is_long = |list: &FoundList| self.documents <= 1 && list.elements.objects >= REQUESTS_MIN;
        let all = self.by_pattern.values();
        let mut lists = Vec::from_iter(all.filter(|list| list.elements.requests > 1 || is_long(list)));
        lists.sort_by_key(|list| Reverse((list.elements.requests, list.elements.objects)));
        lists
    }

    /// Names the likely lists, and the option for the first.
    fn advice(&self) -> Option<String> {
        let lists = self.likely();
        let (best, others) = lists.split_first()?;
        let shown = |list: &FoundList| format!("{} ({} records)", list.path, list.elements.objects);
        let others = Vec::from_iter(others.iter().take(SHOWN_MAX).map(|list| shown(list)));
        let others = match others.is_empty() {
            true => String::new(),
            false => format!(", and also {}", others.join(", ")),
        };
        let quote = if best.path.contains(['*', ' ']) { "'" } else { "" };
        Some(format!(
            "has the list {}{others}. If the requests are in such a list, name it, as in --field {quote}requests={}{quote}",
            shown(best),
            best.path
        ))
    }

    /// Fails if the path of `--field requests` has led to no object.
    pub(super) fn check_path(&self, path: &str) -> Result<(), TraceError> {
        if self.has_match {
            return Ok(());
        }
        let remedy = match self.advice() {
            Some(advice) => format!(". The file {advice}"),
            None => "; correct the path, or leave the option out".to_owned(),
        };
        let problem = format!("has no JSON objects at {path:?}, which --field requests names{remedy}");
        Err(invalid(0, "the file", problem))
    }

    /// Adds the advice to the result of a file whose requests may have been overlooked.
    pub(super) fn review(&self, result: Result<Trace, TraceError>) -> Result<Trace, TraceError> {
        let Some(advice) = self.advice() else { return result };
        let most = self.likely().first().map_or(0, |list| list.elements.requests);
        match result {
            Err(error) if !self.has_requests => Err(invalid(0, "the file", format!("{advice}. Otherwise: {error}"))),
            // The settings or the totals of a benchmark look like a request.
            Ok(trace) if most >= REQUESTS_MIN && trace.rows.len() == 1 => Err(invalid(0, "the file", advice)),
            Ok(mut trace) if most >= REQUESTS_MIN && most > trace.rows.len() => {
                trace.origin.notes.push(format!("the file {advice}"));
                Ok(trace)
            }
            result => result,
        }
    }
}
