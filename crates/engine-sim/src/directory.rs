//! A directory of KV files, with the layout of vLLM's `fs` tier (`v1/kv_offload/file_mapper.py` and `tiering/fs/io.py`).

use std::fs;
use std::io;
use std::path::PathBuf;

use cairn_blocks::{BlockSize, FileDigest, FileHash, FileRule, Token};
use cairn_fleet::engine_model::EngineHash;
use serde_json::json;

use crate::config::Config;

/// Tokens in a file, if the block size divides this number.
const FILE_TOKENS: u32 = 256;
/// A file has no real KV blocks, and takes one page of memory.
const CONTENT: [u8; 4_096] = [0; 4_096];

/// The files of one model.
#[derive(Clone)]
pub(crate) struct Directory {
    files: PathBuf,
    rule: FileRule,
    /// Whether events show the buffer through which files are loaded. With a CPU tier, only the engine model announces that medium.
    announces_loads: bool,
}

impl Directory {
    /// Writes the model's `config.json`. `None` if the engine has no directory.
    pub(crate) fn open(config: &Config) -> io::Result<Option<Self>> {
        let Some(root) = &config.cache.directory else {
            return Ok(None);
        };
        let block = BlockSize::new(config.cache.block_size).map_err(io::Error::other)?;
        let blocks = (FILE_TOKENS / block.tokens()).max(1);
        let rule = FileRule::new(FileHash::VllmPickle, blocks, block, None).ok_or(io::ErrorKind::InvalidInput)?;
        let model = config.model_root();
        // vLLM has a digest of all settings in place of the block size.
        let name = format!("{}_{:012x}", model.replace('/', "_"), block.tokens());
        let settings = json!({
            "model_name": model, "tokens_per_hash": block.tokens(), "blocks_per_file": blocks,
            "kv_cache_groups": [{"tokens_per_block": block.tokens()}],
        });
        fs::create_dir_all(root.join(&name))?;
        let path = root.join(&name).join("config.json");
        if !path.exists() {
            fs::write(path, settings.to_string())?;
        }
        let files = root.join(format!("{name}_r0"));
        let announces_loads =
            !config.events.self_describing && !config.events.event_format.is_sglang() && config.cache.cpu_blocks == 0;
        Ok(Some(Self {
            files,
            rule,
            announces_loads,
        }))
    }

    /// The digests of a prompt's files, and the number of leading tokens whose files exist.
    pub(crate) fn find(&self, salt: &str, prompt: &[Token]) -> (Vec<FileDigest>, u32) {
        let digests = self.rule.digests(salt, prompt);
        let found = digests.iter().take_while(|digest| self.path(digest).exists()).count();
        (digests, found as u32 * self.rule.tokens())
    }

    /// The hashes by which vLLM announces the chunks in these blocks when it loads them: the last of each, except for those on the GPU.
    pub(crate) fn announced(&self, blocks: &[EngineHash], block_tokens: u32, gpu_tokens: u32) -> Vec<EngineHash> {
        if !self.announces_loads {
            return Vec::new();
        }
        let chunks = blocks.chunks_exact((self.rule.tokens() / block_tokens) as usize);
        let loaded = chunks.skip((gpu_tokens / self.rule.tokens()) as usize);
        loaded.filter_map(|chunk| chunk.last().copied()).collect()
    }

    /// Writes the missing files of a prompt, except those of the tokens that the engine had on the GPU.
    pub(crate) fn store(&self, digests: &[FileDigest], gpu_tokens: u32) -> io::Result<()> {
        let new = digests.iter().skip((gpu_tokens / self.rule.tokens()) as usize);
        for path in new.map(|digest| self.path(digest)).filter(|path| !path.exists()) {
            let draft = path.with_extension(format!("bin_{}.tmp", uuid::Uuid::new_v4().simple()));
            fs::create_dir_all(path.parent().unwrap_or(&self.files))?;
            fs::write(&draft, CONTENT)?;
            fs::rename(draft, path)?;
        }
        Ok(())
    }

    fn path(&self, digest: &FileDigest) -> PathBuf {
        let hex = hex::encode(digest);
        self.files.join(format!("{}/{}_g0/{hex}.bin", &hex[..3], &hex[3..5]))
    }
}
