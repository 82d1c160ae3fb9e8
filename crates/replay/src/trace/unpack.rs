//! Finds the trace files in a stream: unpacks gzip, Zstandard, zip and tar, also inside each other.

use std::cell::Cell;
use std::io::{BufRead, BufReader, Cursor, ErrorKind, Read};
use std::rc::Rc;

use super::error::{READ_BYTES_MAX, TraceError, invalid};

/// Largest zip archive that is read, in compressed bytes. The file list is at the end, so the archive is read into
/// memory.
const ZIP_BYTES_MAX: u64 = 1 << 30;
/// Most bytes between two files of a tar archive. Long names and attributes are there, which are read into memory.
const TAR_HEADER_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of formats inside each other, such as a gzip file in a zip archive.
const NESTING_MAX: u32 = 4;
/// Size of the buffers between two formats, and the number of bytes that format detection sees.
const BUFFER: usize = 1 << 16;
/// Extensions of files in archives that are read; others are descriptions or pictures.
const EXTENSIONS: [&str; 11] = [
    "json", "jsonl", "ndjson", "csv", "tsv", "tab", "log", "txt", "gz", "zst", "zip",
];

/// All or part of a file's content.
pub(super) type Content<'a> = Box<dyn BufRead + 'a>;

/// Receives the name of a file in an archive (`None` outside of archives) and the content.
pub(super) type TakeFile<'a> = dyn FnMut(Option<&str>, Content<'_>) -> Result<(), TraceError> + 'a;

/// Calls `take` for each file in `input`.
pub(super) fn each_file<'a>(input: impl Read + 'a, take: &mut TakeFile<'_>) -> Result<(), TraceError> {
    unpack(
        None,
        Box::new(BufReader::with_capacity(BUFFER, input)),
        NESTING_MAX,
        take,
    )
}

fn unpack(name: Option<&str>, mut input: Content<'_>, nesting: u32, take: &mut TakeFile<'_>) -> Result<(), TraceError> {
    let start = input.fill_buf().map_err(failed)?;
    if nesting == 0 {
        let problem = format!("has more than {NESTING_MAX} compressed files inside each other; unpack it first");
        return Err(invalid(0, "the file", problem));
    }
    if start.starts_with(&[0x1f, 0x8b]) {
        return unpack(
            name,
            limited(Compressed(flate2::bufread::MultiGzDecoder::new(input))),
            nesting - 1,
            take,
        );
    }
    if start.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]) {
        return unpack(name, limited(Compressed(Zstandard::new(input))), nesting - 1, take);
    }
    if start.starts_with(b"PK\x03\x04") {
        return unzip(input, nesting - 1, take);
    }
    for (magic, format) in [
        (&b"BZh"[..], "bzip2"),
        (b"\xfd7zXZ", "xz"),
        (b"7z\xbc\xaf", "7-Zip"),
        (b"PAR1", "Parquet"),
    ] {
        if start.starts_with(magic) {
            let problem = format!("is in {format} format; convert it to .csv, .jsonl, .gz, .zst or .zip");
            return Err(invalid(0, "the file", problem));
        }
    }
    if start.len() >= 512 && start[257..].starts_with(b"ustar") {
        return untar(input, nesting - 1, take);
    }
    take(name, limited(input))
}

fn untar(input: Content<'_>, nesting: u32, take: &mut TakeFile<'_>) -> Result<(), TraceError> {
    let left = Rc::new(Cell::new(TAR_HEADER_BYTES_MAX));
    let problem = "a header is larger than 1 MiB".to_owned();
    let mut archive = tar::Archive::new(Limited {
        input,
        left: Rc::clone(&left),
        problem,
    });
    let broken = |error| {
        invalid(
            0,
            "the tar archive",
            format!("can't be read: {error}; copy the whole file again"),
        )
    };
    for file in archive.entries().map_err(broken)? {
        let file = file.map_err(broken)?;
        let size = file.header().entry_size().map_err(broken)?;
        left.set(size.min(file.size()).saturating_add(TAR_HEADER_BYTES_MAX));
        let name = String::from_utf8_lossy(&file.path_bytes()).into_owned();
        if file.header().entry_type().is_file() && is_trace(&name) {
            member_error(&name, unpack(Some(&name), limited(file), nesting, take))?;
        }
    }
    Ok(())
}

fn unzip(input: Content<'_>, nesting: u32, take: &mut TakeFile<'_>) -> Result<(), TraceError> {
    let mut bytes = Vec::new();
    input.take(ZIP_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > ZIP_BYTES_MAX {
        return Err(invalid(0, "the zip archive", "is larger than 1 GiB; unpack it first"));
    }
    let broken = |error: zip::result::ZipError| invalid(0, "the zip archive", format!("can't be read: {error}"));
    let mut archive = zip::ZipArchive::new(Cursor::new(bytes)).map_err(broken)?;
    if archive.index_for_name("[Content_Types].xml").is_some() {
        return Err(invalid(
            0,
            "the file",
            "is a spreadsheet or document; save the table as CSV",
        ));
    }
    let names = archive.file_names().map(|name| name.map(String::from));
    let names = names.collect::<Result<Vec<_>, _>>().map_err(broken)?;
    let traces: Vec<&String> = names.iter().filter(|name| is_trace(name)).collect();
    if traces.is_empty() {
        let problem = format!("has no file that ends in .{}", EXTENSIONS.join(", ."));
        return Err(invalid(0, "the zip archive", problem));
    }
    for name in traces {
        let file = archive.by_name(name).map_err(broken)?;
        let content: Content<'_> = Box::new(BufReader::with_capacity(BUFFER, file));
        member_error(name, unpack(Some(name), content, nesting, take))?;
    }
    Ok(())
}

/// Whether a file of an archive is a trace, judged by name.
fn is_trace(path: &str) -> bool {
    let name = path.rsplit(['/', '\\']).next().unwrap_or(path).to_ascii_lowercase();
    let is_description = ["readme", "license", "."].iter().any(|start| name.starts_with(start));
    let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
    !is_description && !path.starts_with("__MACOSX/") && EXTENSIONS.contains(&extension)
}

fn member_error(member: &str, result: Result<(), TraceError>) -> Result<(), TraceError> {
    result.map_err(|source| TraceError::Member {
        member: member.to_owned(),
        source: Box::new(source),
    })
}

fn failed(source: std::io::Error) -> TraceError {
    TraceError::Read { line: 0, source }
}

fn limited<'a>(input: impl Read + 'a) -> Content<'a> {
    let (left, limit) = (Rc::new(Cell::new(READ_BYTES_MAX)), READ_BYTES_MAX >> 30);
    let problem = format!("the file has more than {limit} GiB when unpacked; replay a part of it");
    Box::new(BufReader::with_capacity(BUFFER, Limited { input, left, problem }))
}

/// Fails with `problem` once more bytes were read than are left.
struct Limited<R> {
    input: R,
    left: Rc<Cell<u64>>,
    problem: String,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.input.read(buffer)?;
        let left = self.left.get().checked_sub(count as u64);
        self.left
            .set(left.ok_or_else(|| std::io::Error::other(self.problem.clone()))?);
        Ok(count)
    }
}

/// Names the cause if the data of a decoder ends too early.
struct Compressed<R>(R);

impl<R: Read> Read for Compressed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(buffer).map_err(|error| match is_cut_off(&error) {
            true => std::io::Error::other(
                "the compressed file is cut off; copy the whole file again, or unpack what is there with `gzip -dc` or `zstd -dc`",
            ),
            false => error,
        })
    }
}

/// Whether the error, or any cause, is that data ended too early.
fn is_cut_off(error: &std::io::Error) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        let io = error.downcast_ref::<std::io::Error>();
        if io.is_some_and(|error| error.kind() == ErrorKind::UnexpectedEof) {
            return true;
        }
        // The source of an I/O error is the inner error's source, so the inner error would be left out.
        cause = match io.and_then(std::io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    false
}

/// Decodes all frames of a Zstandard stream.
struct Zstandard<'a> {
    /// `None` after the last frame.
    frame: Option<Frame<'a>>,
}

enum Frame<'a> {
    /// Between two frames.
    Next(Content<'a>),
    Open(Box<ruzstd::decoding::StreamingDecoder<Content<'a>, ruzstd::decoding::FrameDecoder>>),
}

impl<'a> Zstandard<'a> {
    fn new(input: Content<'a>) -> Self {
        Self {
            frame: Some(Frame::Next(input)),
        }
    }
}

impl Read for Zstandard<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while let Some(frame) = self.frame.take() {
            match frame {
                Frame::Next(mut input) => {
                    if input.fill_buf()?.is_empty() {
                        return Ok(0);
                    }
                    let decoder = ruzstd::decoding::StreamingDecoder::new(input)
                        .map_err(|error| std::io::Error::other(format!("invalid Zstandard data: {error}")))?;
                    self.frame = Some(Frame::Open(Box::new(decoder)));
                }
                Frame::Open(mut decoder) => {
                    let count = decoder.read(buffer)?;
                    if count > 0 || buffer.is_empty() {
                        self.frame = Some(Frame::Open(decoder));
                        return Ok(count);
                    }
                    self.frame = Some(Frame::Next(decoder.into_inner()));
                }
            }
        }
        Ok(0)
    }
}
