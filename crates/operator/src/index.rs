//! `cairn index`: runs an index node, and saves and restores the index.

use std::fs::File;
use std::io::{BufReader, BufWriter, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use cairn_cli::block_on;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::output;
use cairn_cli::progress::Progress;
use cairn_index::codec::{decode_command, decode_snapshot, encode_snapshot};
use cairn_index::{FeatureLevel, IndexState, LogIndex};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_proto::v1::feed_frame::Frame;
use cairn_proto::v1::{FeedFrame, FollowRequest, MembersRequest};
use cairn_roles::{RoleArgs, read_index_config, run_index};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tonic::Streaming;

use crate::inspect::IndexAccess;

/// Arguments of `cairn index`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct IndexArgs {
    #[command(subcommand)]
    command: Option<IndexCommand>,
    #[command(flatten)]
    role: RoleArgs,
}

#[derive(Subcommand, Debug)]
enum IndexCommand {
    /// Save the index to a file, restore it into a new cluster, or show what a file contains.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
}

#[derive(Subcommand, Debug)]
#[expect(clippy::large_enum_variant, reason = "a process has one command")]
enum SnapshotCommand {
    /// Save the index of a running cluster to a file.
    Save {
        /// The file; it must not exist. With `-`, the index goes to standard output and the summary to standard error.
        file: PathBuf,
        #[command(flatten)]
        access: IndexAccess,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Write a saved index into the empty data directory of a stopped node. Once started, the node is a new cluster
    /// with the same block keys; nodes with empty data directories join that cluster.
    Restore {
        /// The file; `-` for standard input.
        file: PathBuf,
        /// Configuration file of the node.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Check a file and show what it contains.
    Status {
        /// The file; `-` for standard input.
        file: PathBuf,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub fn run(args: IndexArgs) -> anyhow::Result<()> {
    match args.command {
        None => run_index(args.role),
        Some(IndexCommand::Snapshot(SnapshotCommand::Save { file, access, json })) => {
            let interrupt = Interrupt::watch()?;
            let target = Target::open(&file)?;
            let received = block_on(async { Ok(interrupt.or(receive(&access)).await) })?;
            let state = received.context("interrupted; nothing was saved")??;
            let bytes = target.write(&state)?;
            match is_stream(&file) {
                true if json => output::note(summary(&file, &state, bytes).to_string()),
                true => output::note(format!("saved {bytes} bytes at log position {}", state.applied().0)),
                false => {
                    // Reading the file checks the content.
                    drop(state);
                    show("saved", &file, json)?;
                }
            }
            Ok(())
        }
        Some(IndexCommand::Snapshot(SnapshotCommand::Restore { file, config, json })) => {
            let (state, config) = (read(&file)?.0, read_index_config(&config)?);
            let node = config.node_id;
            let version = state.registry().configurations.present_number();
            block_on(async { Ok(cairn_index_node::restore(config, state).await?) })?;
            if version > 0 {
                output::note(format!(
                    "warning: the backup has version {version} of the configuration, which can bring back keys that were revoked since. \
                     Running routers keep their version, and routers that start wait. Run `cairn apply` with the latest file as soon as \
                     the index runs"
                ));
            }
            if json {
                output::line(json!({"restored": true, "node": node}).to_string());
            } else {
                output::line(format!(
                    "restored into the data directory of node {node}. Start it; nodes with empty data directories join it"
                ));
            }
            Ok(())
        }
        Some(IndexCommand::Snapshot(SnapshotCommand::Status { file, json })) => show("file", &file, json),
    }
}

/// Whether the path stands for standard input or output.
fn is_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Where an index is saved. Nothing else is written: a container may have no other writable directory.
enum Target<'a> {
    Stdout,
    /// A temporary file next to the path, renamed once complete.
    File(NamedTempFile, &'a Path),
}

impl<'a> Target<'a> {
    fn open(path: &'a Path) -> anyhow::Result<Self> {
        if is_stream(path) {
            if std::io::stdout().is_terminal() {
                bail!(
                    "standard output is a terminal, which changes binary data; redirect it, and use `exec` without -t"
                );
            }
            return Ok(Self::Stdout);
        }
        if path.exists() {
            bail!(
                "{} exists already; choose another name, or - for standard output",
                path.display()
            );
        }
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let file = NamedTempFile::new_in(parent.unwrap_or(Path::new(".")));
        let failed = || {
            format!(
                "cannot write {}; choose a writable directory, or - for standard output",
                path.display()
            )
        };
        Ok(Self::File(file.with_context(failed)?, path))
    }

    /// Returns the number of bytes.
    fn write(self, state: &IndexState) -> anyhow::Result<u64> {
        let encode = |to: &mut dyn Write| {
            let mut out =
                BufWriter::with_capacity(1 << 20, Counted::new(to, Progress::counter("writing the index, bytes")));
            encode_snapshot(state, &mut out)?;
            out.flush().map(|()| out.get_ref().bytes)
        };
        match self {
            Self::Stdout => encode(&mut std::io::stdout().lock())
                .context("cannot write to standard output, so the saved index is incomplete"),
            Self::File(mut file, path) => {
                let failed = || format!("cannot write {}", path.display());
                let bytes = encode(&mut file).with_context(failed)?;
                file.as_file().sync_all().with_context(failed)?;
                file.persist_noclobber(path).with_context(failed)?;
                Ok(bytes)
            }
        }
    }
}

/// Follows the feed like a new router, until everything that is committed now is applied.
async fn receive(access: &IndexAccess) -> anyhow::Result<IndexState> {
    let members = access.call(|mut admin| async move { admin.members(MembersRequest {}).await });
    let committed = members.await?.members.iter().map(|member| member.applied_index).max();
    let mut frames = access
        .call_on(|channel| async move {
            let mut feed = FeedClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let request = FollowRequest {
                follower: "cairn index snapshot save".to_owned(),
                feature_level: FeatureLevel::LATEST.0,
                ..FollowRequest::default()
            };
            feed.follow(request).await
        })
        .await?;
    let mut state = receive_snapshot(&mut frames).await?;
    while state.applied().0 < committed.unwrap_or(0) {
        let frame = next_frame(&mut frames).await?;
        if let Some(Frame::Entries(entries)) = frame.frame {
            for entry in entries.entries {
                let command = decode_command(&entry.command).context("the index node sent an invalid log entry")?;
                state.apply(LogIndex(entry.index), &command);
            }
        }
        state.skip_to(LogIndex(frame.applied_index));
    }
    Ok(state)
}

/// Decodes the snapshot as a stream, so that a large index isn't in memory twice.
async fn receive_snapshot(frames: &mut Streaming<FeedFrame>) -> anyhow::Result<IndexState> {
    let (reader, mut writer) = std::io::pipe().context("cannot create a pipe")?;
    let decoding = tokio::task::spawn_blocking(move || decode_snapshot(BufReader::with_capacity(1 << 20, reader)));
    let progress = Progress::counter("receiving the index, KiB");
    loop {
        if let Some(Frame::Snapshot(chunk)) = next_frame(frames).await?.frame {
            progress.add(chunk.data.len() as u64 >> 10);
            // The write fails if the decoder has stopped, whose result says why.
            if writer.write_all(&chunk.data).is_err() || chunk.last {
                break;
            }
        }
    }
    drop(writer);
    decoding.await?.context("the index node sent an invalid snapshot")
}

async fn next_frame(frames: &mut Streaming<FeedFrame>) -> anyhow::Result<FeedFrame> {
    let frame = frames.message().await.context("the index node ended the transfer")?;
    frame.context("the index node ended the transfer before it was complete; try again")
}

/// Reads a saved index; also returns the size in bytes.
fn read(path: &Path) -> anyhow::Result<(IndexState, u64)> {
    let decode = |from: &mut dyn Read, name: &str, progress| {
        let mut counted = Counted::new(from, progress);
        let mut buffered = BufReader::with_capacity(1 << 20, &mut counted);
        let state = decode_snapshot(&mut buffered).with_context(|| format!("{name} is not a complete saved index"))?;
        if buffered.read(&mut [0]).is_ok_and(|count| count > 0) {
            output::note(format!(
                "warning: {name} has more data after its first saved index, which is ignored; save each backup to its own file"
            ));
        }
        Ok((state, counted.bytes))
    };
    if is_stream(path) {
        if std::io::stdin().is_terminal() {
            bail!("standard input is a terminal; redirect it from the saved index, and use `exec` without -t");
        }
        let progress = Progress::counter("reading the index, bytes");
        return decode(&mut std::io::stdin().lock(), "standard input", progress);
    }
    let name = path.display().to_string();
    let mut file = File::open(path).with_context(|| format!("cannot open {name}"))?;
    let size = file.metadata().map_or(0, |metadata| metadata.len());
    decode(&mut file, &name, Progress::new(format!("reading {name}"), size))
}

/// A reader or writer that counts bytes and shows the progress.
struct Counted<T> {
    inner: T,
    bytes: u64,
    progress: Progress,
}

impl<T> Counted<T> {
    fn new(inner: T, progress: Progress) -> Self {
        Self {
            inner,
            bytes: 0,
            progress,
        }
    }

    fn add(&mut self, count: usize) {
        self.bytes += count as u64;
        self.progress.add(count as u64);
    }
}

impl<T: Read> Read for Counted<T> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.inner.read(buffer).inspect(|count| self.add(*count))
    }
}

impl<T: Write> Write for Counted<T> {
    fn write(&mut self, buffer: &[u8]) -> std::io::Result<usize> {
        self.inner.write(buffer).inspect(|count| self.add(*count))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.inner.flush()
    }
}

fn summary(path: &Path, state: &IndexState, bytes: u64) -> Value {
    let registry = state.registry();
    let holders = registry.holders.keys();
    let blocks: u64 = holders
        .map(|holder| state.residency().holder_digest(*holder).blocks)
        .sum();
    let workers = registry.engines().count();
    json!({
        "file": path.to_string_lossy(), "bytes": bytes, "cluster": registry.cluster,
        "key_seed": registry.seed.map(|seed| format!("{:016x}", seed.0)),
        "applied_index": state.applied().0, "digest": format!("{:016x}", state.digest().0),
        "feature_level": registry.feature_level.0, "pools": registry.pools.len(),
        "workers": workers, "stores": registry.workers.len() - workers, "blocks": blocks,
    })
}

/// Reads a saved index and prints a summary.
fn show(label: &str, path: &Path, json: bool) -> anyhow::Result<()> {
    let (state, bytes) = read(path)?;
    let summary = summary(path, &state, bytes);
    if json {
        output::line(summary.to_string());
        return Ok(());
    }
    let row = |name: &str, field: &str| {
        let value = match &summary[field] {
            Value::Number(number) => number.to_string(),
            text => text.as_str().unwrap_or("none").to_owned(),
        };
        vec![name.to_owned(), value]
    };
    output::table(&[
        vec![label.to_owned(), format!("{} ({bytes} bytes)", path.display())],
        row("cluster", "cluster"),
        row("key seed", "key_seed"),
        row("log position", "applied_index"),
        row("digest", "digest"),
        row("pools", "pools"),
        row("workers", "workers"),
        row("stores", "stores"),
        row("blocks", "blocks"),
    ]);
    Ok(())
}
