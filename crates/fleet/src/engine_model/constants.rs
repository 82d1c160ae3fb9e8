//! Physical constants of the engine model, each with its source.
//!
//! Two hardware profiles are derived from published model shapes and data sheets. A profile fitted to a live engine has
//! the same fields. An efficiency is the share of the data-sheet peak that serving engines reach in practice.

/// Number of parameters of Llama-3.1-8B (model card).
pub const LLAMA_8B_PARAMETERS: f64 = 8.03e9;
/// Layers x hidden size of Llama-3.1-8B (its `config.json`: 32 layers, hidden size 4,096).
pub const LLAMA_8B_LAYERS_X_HIDDEN: f64 = 32.0 * 4096.0;
/// KV bytes per token of Llama-3.1-8B: 2 (K and V) x 32 layers x 8 KV heads x 128 dimensions x 2 bytes.
pub const LLAMA_8B_KV_BYTES: f64 = 2.0 * 32.0 * 8.0 * 128.0 * 2.0;

/// Dense BF16 peak of one H100 SXM in FLOP/s (NVIDIA data sheet, without sparsity).
pub const H100_FLOPS: f64 = 989e12;
/// HBM3 bandwidth of one H100 SXM in bytes/s (NVIDIA data sheet).
pub const H100_BYTES_PER_S: f64 = 3.35e12;
/// Share of peak FLOP/s that prefill reaches; 40-50 % is commonly reported for dense models of this size.
pub const PREFILL_EFFICIENCY: f64 = 0.45;
/// Share of peak memory bandwidth that decode reaches.
pub const DECODE_EFFICIENCY: f64 = 0.75;

/// Pairs of a query and a head in one wave of FlashAttention 3 on an H100 or H200: 132 multiprocessors x 128 queries, for heads of 128
/// dimensions.
pub const HOPPER_WAVE_QUERIES: u32 = 132 * 128;
/// FlashAttention 3 splits contexts until its tiles, times this margin, fill a wave.
pub const ATTENTION_SPLIT_MARGIN: f64 = 1.1;

/// Scheduling, kernel launches and sampling of one step, in seconds; small models on fast GPUs show 1-3 ms.
pub const STEP_OVERHEAD_S: f64 = 0.0015;
/// Sampling and bookkeeping of one sequence in one step, in seconds.
pub const PER_SEQUENCE_S: f64 = 6e-6;

/// Prefill time of a server, as a multiple of the line that is fitted to kernel times. The line follows the many small
/// batches: the kernels of 8,192 tokens take 1.0 to 1.3 times as long for dense models, and 1.2 times for Qwen3-32B. Whole
/// servers of that model prefill 16,000 tokens/s in the runs of GPUStack and llm-d, where the line gives 20,200.
pub const SERVED_PREFILL_FACTOR: f64 = 1.25;
/// Seconds that a request spends in HTTP and between vLLM's processes. In GPUStack's run of Qwen3-32B, the first token of an
/// idle engine comes 9 to 32 ms later than the step explains, for 256 to 8,192 prompt tokens.
pub const REQUEST_BASE_S: f64 = 0.015;
/// Seconds for parsing and tokenizing one prompt token: the slope of the same times.
pub const REQUEST_TOKEN_S: f64 = 2e-6;

/// FLOPs per prefilled token of a model like Llama-70B (2 x 70e9 parameters), as in the reference model.
pub const REFERENCE_FLOPS_PER_TOKEN: f64 = 1.4e11;
/// Attention FLOPs for each (token, context token) pair, as in the reference model (4 x 80 layers x 8,192 hidden).
pub const REFERENCE_FLOPS_PER_PAIR: f64 = 2.62e6;
/// Prefill FLOP/s of a node with 8 GPUs, as in the reference model.
pub const REFERENCE_FLOPS: f64 = 2e15;
/// Fixed cost of one prefill in seconds, as in the reference model.
pub const REFERENCE_BASE_S: f64 = 0.02;
/// KV bytes per token of a 70B model with grouped-query attention: 2 x 80 layers x 8 heads x 128 x 2 bytes.
pub const LLAMA_70B_KV_BYTES: f64 = 2.0 * 80.0 * 8.0 * 128.0 * 2.0;
/// Weights of a 70B model in bytes (BF16).
pub const LLAMA_70B_WEIGHT_BYTES: f64 = 140e9;
/// Number of GPUs of the reference node.
pub const REFERENCE_GPUS: f64 = 8.0;

/// Bandwidth of host-to-GPU copies in bytes/s: PCIe 5.0 x16 has 64 GB/s raw, and copies of single blocks reach about
/// 20.
pub const HOST_LINK_BYTES_PER_S: f64 = 20e9;
/// Latency of a host-to-GPU load in seconds: one scheduler step and the submission of the copy.
pub const HOST_LOAD_BASE_S: f64 = 0.001;
/// Bandwidth of GPU-to-GPU transfers between hosts in bytes/s: one 400 Gb/s RDMA port at about 80 %.
pub const TRANSFER_BYTES_PER_S: f64 = 40e9;
/// Bandwidth of a peer fetch between two CPU tiers in bytes/s: half of that port. A rank's fetches use one port,
/// however many GPUs the rank has.
pub const PEER_BYTES_PER_S: f64 = 20e9;
/// Latency of a transfer between engines in seconds: handshake and exchange of descriptors.
pub const TRANSFER_BASE_S: f64 = 0.003;

/// Bandwidth of loads from a shared store to the GPU in bytes/s: one 100 Gb/s port at about 40 %, because small objects
/// are read one by one. Routers assume this value until they have observed loads.
pub const SHARED_BYTES_PER_S: f64 = 5e9;
/// Latency of a load from a shared store in seconds: the lookup and the first object's transfer.
pub const SHARED_LOAD_BASE_S: f64 = 0.005;

/// Seconds that a prefill engine keeps blocks that no decode engine has pulled (default of vLLM's NIXL connector).
pub const HELD_BLOCKS_EXPIRY_S: f64 = 480.0;

/// Seconds from the start of an engine process to the first request. Measured for Llama-70B in FP8 on eight GPUs with
/// vLLM, in vLLM issue 19824 (June 2025): 60 s for checking peer access, 10 s for reading weights from the page cache,
/// 15 s for tracing, 70 s for compiling, 60 s for capturing graphs.
pub const ENGINE_START_S: f64 = 215.0;

/// Maximum number of waiting requests per engine; further requests are rejected. vLLM has no such limit. A hundred
/// thousand waiting requests are hours of work for any engine, so the limit only protects memory.
pub const WAITING_MAX: u32 = 100_000;
/// Maximum number of steps per call of `step`, so that an engine with zero costs returns to the driver.
pub const STEPS_PER_CALL_MAX: usize = 256;

/// Maximum number of ranks in a DP group. The limit only protects memory.
pub const RANKS_MAX: u32 = 512;
/// Maximum number of pipeline stages: about the number of layers of a large model, since each stage needs a layer.
pub const STAGES_MAX: u32 = 64;
/// Maximum number of draft tokens for a sequence in a step; servers use up to about 16.
pub const DRAFTS_MAX: u32 = 64;
