//! Opens a request trace by name: a file, or a synthetic workload.

use std::fs::File;
use std::io::Read;
use std::num::NonZeroUsize;
use std::path::Path;

use anyhow::{Context, bail};
use cairn_replay::trace::{NamedField, ReadOptions, SYNTHETIC_NAMES, TimeUnit, Trace, read, synthetic};

use crate::tokenizer::TraceTokenizer;

/// How to read a trace.
#[derive(Clone, Copy, Default)]
pub struct TraceOptions<'a> {
    /// Tokens per block; detected if absent.
    pub block_size: Option<u32>,
    /// Unit of times that are numbers; needed if the file doesn't show the unit.
    pub time_unit: Option<TimeUnit>,
    /// The user's own names of columns or JSON fields.
    pub fields: &'a [NamedField],
    /// The user's own priorities of classes.
    pub classes: &'a [cairn_replay::trace::ClassPriority],
    /// Directory of the model's tokenizer, for logs that contain prompts. The embedded tokenizer is used if absent.
    pub tokenizer: Option<&'a Path>,
    /// Keep only the requests of this model.
    pub model: Option<&'a str>,
    /// Keep only the first requests.
    pub requests: Option<NonZeroUsize>,
    /// Called while a file is read, with the number of bytes read and the size of the file.
    pub on_read: Option<&'a dyn Fn(u64, u64)>,
}

/// Opens the trace that a `--trace` option names: a file, `-` for standard input, or `synthetic:NAME`. The requests
/// arrive `speed` times as fast as recorded.
pub fn open_trace(source: &str, speed: f64, options: &TraceOptions<'_>) -> anyhow::Result<Trace> {
    let mut trace = match source.strip_prefix("synthetic:") {
        Some(_) if options.model.is_some() => bail!("{source} names no models; leave out --trace-model"),
        Some(name) => match synthetic(name, 0) {
            Some(trace) => trace,
            None => bail!(
                "unknown synthetic workload {name:?}; use one of {}",
                SYNTHETIC_NAMES.join(", ")
            ),
        },
        None => open_file(source, options)?,
    };
    if let Some(count) = options.requests.filter(|count| count.get() < trace.rows.len()) {
        let all = trace.rows.len();
        trace.origin.unread_requests = trace.origin.unread_requests * count.get() as u64 / all as u64;
        trace
            .origin
            .notes
            .push(format!("only the first {count} of {all} requests are used"));
        trace.rows.truncate(count.get());
    }
    let trace = trace.faster(speed);
    trace
        .check_duration()
        .with_context(|| format!("the trace {source} is too long with this --speed"))?;
    Ok(trace)
}

fn open_file(source: &str, options: &TraceOptions<'_>) -> anyhow::Result<Trace> {
    if let Some(meaning) = NamedField::repeated(options.fields) {
        bail!(
            "--field names {meaning} twice; name it once. Numbers of tokens are added with +, as in prompt-tokens=a+b"
        );
    }
    let path = Path::new(source);
    if path.is_dir() {
        bail!("the trace {source} is a directory; give one file, or an archive of it");
    }
    let (size, file): (u64, Box<dyn Read>) = match source {
        "-" => (0, Box::new(std::io::stdin().lock())),
        _ => {
            let file = File::open(path).with_context(|| format!("cannot open the trace {source}"))?;
            (file.metadata().map_or(0, |metadata| metadata.len()), Box::new(file))
        }
    };
    let name = match source {
        "-" => "standard input".into(),
        _ => path.file_name().map_or(source.into(), |name| name.to_string_lossy()),
    };
    let tokenizer = TraceTokenizer::new(options.tokenizer)?;
    let counted = Counted {
        size,
        file,
        read: 0,
        on_read: options.on_read,
    };
    let reading = ReadOptions {
        block: options.block_size,
        time_unit: options.time_unit,
        fields: options.fields,
        classes: options.classes,
        model: options.model,
        tokenizer: Some(&tokenizer),
        ..ReadOptions::default()
    };
    let trace = read(&name, counted, &reading).with_context(|| format!("cannot read the trace {source}"))?;
    if trace.origin.fields.is_none() && options.fields.iter().any(NamedField::names_value) {
        bail!(
            "--field is for tables and JSON, but {source} has the format \"{}\"",
            trace.origin.format
        );
    }
    Ok(trace)
}

/// A file that reports the read progress.
struct Counted<'a> {
    file: Box<dyn Read>,
    size: u64,
    read: u64,
    on_read: Option<&'a dyn Fn(u64, u64)>,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.read += count as u64;
        // Pipes have no size.
        if let Some(on_read) = self.on_read.filter(|_| self.size > 0) {
            on_read(self.read, self.size);
        }
        Ok(count)
    }
}
