//! Named profiles: the costs and cache size of a model on given GPUs, with source and error.

use std::str::FromStr;
use std::sync::LazyLock;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::constants as c;
use super::timing::Timing;

/// A model on given GPUs. Configurations contain only the profile's name.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Profile {
    /// Model and GPUs.
    pub name: &'static str,
    /// Size of the GPU cache in KV tokens, of one rank if there are several; `None` if the profile has only costs.
    pub capacity_tokens: Option<u64>,
    /// Bytes of KV cache per token, on all GPUs of a rank together.
    pub kv_bytes_per_token: u64,
    /// Origin of the costs of a step. The costs of loads and transfers are always calculated from bandwidths.
    pub source: &'static str,
    /// Median relative error of the bare costs against measured kernel times; `None` if the costs weren't fitted to kernel times.
    pub kernel_error: Option<f64>,
    /// Median relative deviation of the bare costs from the TPOT of measured servers; `None` without a comparison.
    pub server_error: Option<f64>,
    /// The costs.
    pub timing: Timing,
}

/// A name that no profile has.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no profile `{}`; use one of {}", .0, Profile::names())]
pub struct UnknownProfile(String);

impl Profile {
    /// All profiles; the first is the default of the simulated engine process.
    #[must_use]
    pub fn all() -> &'static [Self] {
        &*PROFILES
    }

    /// The profile that a replay assumes if nothing describes the engines: Llama-70B on eight H100s, with measured costs.
    #[must_use]
    pub fn assumed() -> Self {
        PROFILES[ASSUMED]
    }

    /// The profile with the costs of its source alone, without what a server adds. Tests of routing use these fixed costs, so
    /// that a correction of the profiles moves no threshold.
    #[must_use]
    pub fn bare(self) -> Self {
        BARE.iter().find(|bare| bare.name == self.name).copied().unwrap_or(self)
    }

    /// Adds the costs of a server, and those of small chunks, to a bare profile.
    fn served(mut self) -> Self {
        let timing = &mut self.timing;
        (timing.request_base_s, timing.request_token_s) = (c::REQUEST_BASE_S, c::REQUEST_TOKEN_S);
        timing.steps_ahead = 1;
        // Costs from data sheets have a server's efficiency already.
        if self.source != DATA_SHEETS {
            // Rounding keeps the printed costs short.
            let served = |seconds: f64| (seconds * c::SERVED_PREFILL_FACTOR * 1e15).round() / 1e15;
            timing.prefill_token_s = served(timing.prefill_token_s);
            timing.prefill_pair_s = served(timing.prefill_pair_s);
        }
        if let Some(small) = SMALL_CHUNKS.iter().find(|small| small.profile == self.name) {
            timing.attention_wave_tokens = c::HOPPER_WAVE_QUERIES / small.heads_per_gpu;
            timing.prefill_overlap_s = small.overlap_s;
            // `REQUEST_BASE_S` is what steps without an overlap leave of the measured TTFTs. Shorter steps leave more.
            timing.request_base_s = ((c::REQUEST_BASE_S + small.overlap_s) * 1e6).round() / 1e6;
        }
        self
    }

    /// The names of all profiles, separated by commas.
    #[must_use]
    pub fn names() -> String {
        BARE.map(|profile| profile.name).join(", ")
    }
}

impl Default for Profile {
    fn default() -> Self {
        PROFILES[0]
    }
}

impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(name: &str) -> Result<Self, UnknownProfile> {
        let found = PROFILES.iter().find(|profile| profile.name == name);
        found.copied().ok_or_else(|| UnknownProfile(name.to_owned()))
    }
}

impl Serialize for Profile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

impl<'de> Deserialize<'de> for Profile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

const DATA_SHEETS: &str = "calculated from data sheets";
/// NVIDIA's aiconfigurator (Apache-2.0) ships kernel times and results of whole servers that were measured on GPUs. The
/// fits are by least squares.
const KERNELS: &str = "fitted to the kernel times of NVIDIA's aiconfigurator 0.12.0";
/// The source for models whose kernel times in aiconfigurator contradict the results of whole servers.
const SERVERS: &str = "fitted to the servers of NVIDIA's aiconfigurator 0.12.0, which ran only short contexts";
/// No measurement was found of one rank that prefills alone. The experts' cost depends on the kernels, and may be wrong by a factor of
/// two. The cost of drafts is a guess. `accepted` is from LMSYS's blog of 2025-07-17 for DeepSeek, and from InferenceX for GLM.
const ESTIMATE: &str = "estimated from NVIDIA's aiconfigurator 0.12.0, and not confirmed on GPUs";

/// KV bytes per token in FP8, with a latent of 576 numbers for each of 61 layers.
const DEEPSEEK_KV_BYTES: u64 = 61 * 576;
/// KV bytes per token for the 78 layers of GLM-5, which also keep 128 numbers for sparse attention.
const GLM_KV_BYTES: u64 = 78 * (576 + 128);

/// The costs of loads and transfers for a rank with one GPU.
const fn loads_of_rank(kv_bytes: u64) -> Timing {
    Timing {
        host_load_base_s: c::HOST_LOAD_BASE_S,
        host_load_token_s: kv_bytes as f64 / c::HOST_LINK_BYTES_PER_S,
        transfer_base_s: c::TRANSFER_BASE_S,
        transfer_token_s: kv_bytes as f64 / c::TRANSFER_BYTES_PER_S,
        shared_load_base_s: c::SHARED_LOAD_BASE_S,
        shared_load_token_s: kv_bytes as f64 / c::SHARED_BYTES_PER_S,
        ..Timing::PLAIN
    }
}

/// What small chunks cost with a profile.
struct SmallChunks {
    profile: &'static str,
    heads_per_gpu: u32,
    /// Fitted so that steps of 128 to 8,192 tokens take the same multiple of aiconfigurator's kernel times.
    overlap_s: f64,
}

/// The profiles on Hopper GPUs whose heads have 128 dimensions. The waves of other attention kernels are unknown.
const SMALL_CHUNKS: [SmallChunks; 5] = [
    SmallChunks {
        profile: "llama-8b-bf16-1xh100",
        heads_per_gpu: 32,
        overlap_s: 0.0061,
    },
    SmallChunks {
        profile: "qwen3-32b-bf16-2xh100",
        heads_per_gpu: 32,
        overlap_s: 0.0135,
    },
    SmallChunks {
        profile: "llama-70b-fp8-4xh100",
        heads_per_gpu: 16,
        overlap_s: 0.0,
    },
    SmallChunks {
        profile: "llama-70b-bf16-8xh100",
        heads_per_gpu: 8,
        overlap_s: 0.0025,
    },
    SmallChunks {
        profile: "qwen3-235b-fp8-8xh100",
        heads_per_gpu: 8,
        overlap_s: 0.0,
    },
];

/// The position of [`Profile::assumed`].
const ASSUMED: usize = 5;

static PROFILES: LazyLock<[Profile; 12]> = LazyLock::new(|| BARE.map(Profile::served));

static BARE: [Profile; 12] = [
    Profile {
        name: "llama-8b-h100",
        capacity_tokens: None,
        kv_bytes_per_token: c::LLAMA_8B_KV_BYTES as u64,
        source: DATA_SHEETS,
        kernel_error: None,
        server_error: None,
        timing: Timing::llama_8b_h100(),
    },
    Profile {
        name: "llama-70b-8gpu",
        capacity_tokens: None,
        kv_bytes_per_token: c::LLAMA_70B_KV_BYTES as u64,
        source: DATA_SHEETS,
        kernel_error: None,
        server_error: None,
        timing: Timing::llama_70b_8gpu(),
    },
    Profile {
        name: "llama-8b-bf16-1xh100",
        capacity_tokens: Some(432_992),
        kv_bytes_per_token: 131_072,
        source: KERNELS,
        kernel_error: Some(0.05),
        server_error: Some(-0.07),
        timing: Timing {
            step_base_s: 0.00611,
            prefill_token_s: 1.57e-5,
            prefill_pair_s: 7.91e-10,
            decode_sequence_s: 1.21e-5,
            decode_context_s: 4.79e-8,
            host_load_base_s: 0.001,
            host_load_token_s: 6.55e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 3.28e-6,
            shared_load_base_s: 0.005,
            shared_load_token_s: 2.62e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "qwen3-32b-bf16-2xh100",
        capacity_tokens: Some(301_810),
        kv_bytes_per_token: 262_144,
        source: KERNELS,
        kernel_error: Some(0.04),
        server_error: Some(-0.1),
        timing: Timing {
            step_base_s: 0.0138,
            prefill_token_s: 4.13e-5,
            prefill_pair_s: 1.61e-9,
            decode_sequence_s: 2.41e-5,
            decode_context_s: 4.32e-8,
            host_load_base_s: 0.001,
            host_load_token_s: 6.55e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 3.28e-6,
            shared_load_base_s: 0.005,
            shared_load_token_s: 5.24e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "llama-70b-fp8-4xh100",
        capacity_tokens: Some(1_325_824),
        kv_bytes_per_token: 163_840,
        source: KERNELS,
        kernel_error: Some(0.03),
        server_error: Some(-0.09),
        timing: Timing {
            step_base_s: 0.0107,
            prefill_token_s: 4.36e-5,
            prefill_pair_s: 1.05e-9,
            decode_sequence_s: 3.67e-5,
            decode_context_s: 1.52e-8,
            host_load_base_s: 0.001,
            host_load_token_s: 2.05e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 1.02e-6,
            shared_load_base_s: 0.005,
            shared_load_token_s: 3.28e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "llama-70b-bf16-8xh100",
        capacity_tokens: Some(1_338_649),
        kv_bytes_per_token: 327_680,
        source: KERNELS,
        kernel_error: Some(0.04),
        server_error: Some(0.08),
        timing: Timing {
            step_base_s: 0.00982,
            prefill_token_s: 3.49e-5,
            prefill_pair_s: 4.93e-10,
            decode_sequence_s: 2.37e-5,
            decode_context_s: 1.41e-8,
            host_load_base_s: 0.001,
            host_load_token_s: 2.05e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 1.02e-6,
            shared_load_base_s: 0.005,
            shared_load_token_s: 6.55e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "gpt-oss-120b-2xh100",
        capacity_tokens: Some(2_283_598),
        kv_bytes_per_token: 73_728,
        source: KERNELS,
        kernel_error: Some(0.2),
        server_error: Some(-0.06),
        timing: Timing {
            step_base_s: 0.0049,
            prefill_token_s: 1.92e-5,
            prefill_pair_s: 3.35e-10,
            decode_sequence_s: 0.000101,
            decode_context_s: 6.03e-9,
            host_load_base_s: 0.001,
            host_load_token_s: 1.84e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 9.22e-7,
            shared_load_base_s: 0.005,
            shared_load_token_s: 1.47e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "qwen3-235b-fp8-8xh100",
        capacity_tokens: Some(1_756_557),
        kv_bytes_per_token: 192_512,
        source: SERVERS,
        kernel_error: None,
        server_error: Some(0.0),
        timing: Timing {
            step_base_s: 0.0112,
            prefill_token_s: 4.03e-5,
            prefill_pair_s: 6.74e-10,
            decode_sequence_s: 0.000143,
            decode_context_s: 1.62e-8,
            host_load_base_s: 0.001,
            host_load_token_s: 1.2e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 6.02e-7,
            shared_load_base_s: 0.005,
            shared_load_token_s: 3.85e-5,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "deepseek-r1-fp8-8xh200",
        capacity_tokens: Some(979_441),
        kv_bytes_per_token: 35_136,
        source: SERVERS,
        kernel_error: None,
        server_error: Some(0.0),
        timing: Timing {
            step_base_s: 0.00919,
            prefill_token_s: 1.86e-5,
            prefill_pair_s: 3.54e-9,
            decode_sequence_s: 0.000336,
            decode_context_s: 9.76e-9,
            host_load_base_s: 0.001,
            host_load_token_s: 1.76e-6,
            transfer_base_s: 0.003,
            transfer_token_s: 8.78e-7,
            shared_load_base_s: 0.005,
            shared_load_token_s: 7.03e-6,
            ..Timing::PLAIN
        },
    },
    Profile {
        name: "deepseek-r1-8xh200",
        capacity_tokens: Some(700_000),
        kv_bytes_per_token: DEEPSEEK_KV_BYTES,
        source: ESTIMATE,
        kernel_error: None,
        server_error: None,
        timing: Timing {
            step_base_s: 0.0345,
            prefill_token_s: 7.5e-5,
            prefill_pair_s: 5.6e-9,
            decode_sequence_s: 0.00012,
            decode_context_s: 5.52e-8,
            expert_token_s: 1.25e-5,
            ranks: 8,
            drafts: 2,
            accepted: 2.18,
            ..loads_of_rank(DEEPSEEK_KV_BYTES)
        },
    },
    Profile {
        name: "deepseek-r1-16xh200",
        capacity_tokens: Some(1_800_000),
        kv_bytes_per_token: DEEPSEEK_KV_BYTES,
        source: ESTIMATE,
        kernel_error: None,
        server_error: None,
        timing: Timing {
            step_base_s: 0.0265,
            prefill_token_s: 8e-5,
            prefill_pair_s: 5.6e-9,
            decode_sequence_s: 0.00015,
            decode_context_s: 5.52e-8,
            expert_token_s: 3.5e-6,
            ranks: 16,
            drafts: 2,
            accepted: 2.18,
            ..loads_of_rank(DEEPSEEK_KV_BYTES)
        },
    },
    Profile {
        name: "glm-5.2-8xb200",
        capacity_tokens: Some(1_200_000),
        kv_bytes_per_token: GLM_KV_BYTES,
        source: ESTIMATE,
        kernel_error: None,
        server_error: None,
        timing: Timing {
            step_base_s: 0.021,
            prefill_token_s: 6.1e-5,
            prefill_pair_s: 1.9e-10,
            decode_sequence_s: 7e-5,
            decode_context_s: 8.06e-9,
            expert_token_s: 3.8e-6,
            ranks: 8,
            drafts: 3,
            accepted: 2.99,
            ..loads_of_rank(GLM_KV_BYTES)
        },
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_profile_is_found_by_its_name() {
        for profile in Profile::all() {
            assert_eq!(profile.name.parse(), Ok(*profile));
            assert_eq!(profile.timing.validate(), Ok(()));
            assert_eq!(profile.timing.implausible().next(), None);
        }
        let error = "llama".parse::<Profile>().unwrap_err().to_string();
        assert!(
            error.contains("`llama`") && error.contains("gpt-oss-120b-2xh100"),
            "{error}"
        );
    }

    #[test]
    fn each_cost_of_small_chunks_has_its_profile() {
        for small in SMALL_CHUNKS {
            let profile: Profile = small.profile.parse().unwrap();
            assert!(
                profile.timing.attention_wave_tokens > 0
                    && profile.timing.prefill_overlap_s <= profile.timing.step_base_s
            );
            assert_eq!(profile.bare().timing.attention_wave_tokens, 0);
        }
    }

    #[test]
    fn loads_take_the_time_of_the_kv_bytes() {
        for profile in Profile::all() {
            let bytes = profile.timing.shared_load_token_s * c::SHARED_BYTES_PER_S;
            assert!(
                (bytes / profile.kv_bytes_per_token as f64 - 1.0).abs() < 0.005,
                "{profile:?}"
            );
        }
    }
}
