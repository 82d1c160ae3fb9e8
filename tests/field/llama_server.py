"""A real llama.cpp server with a tiny random model."""

from pathlib import Path

import client
import gguf
import numpy as np
from roles import NotStarted, Process
from testkit import Port, tool

MODEL = "tiny"
CONTEXT_TOKENS = 2_048
WIDTH = 32
TEMPLATE = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}[assistant]"


def write_model(path: Path) -> None:
    """Writes a Llama with one layer. Each byte of a text is a token, and the model only writes the letter `a`."""
    special = [("<unk>", gguf.TokenType.UNKNOWN), ("<s>", gguf.TokenType.CONTROL), ("</s>", gguf.TokenType.CONTROL)]
    tokens = special + [(f"<0x{byte:02X}>", gguf.TokenType.BYTE) for byte in range(256)]
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(CONTEXT_TOKENS)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_block_count(1)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([text for text, _ in tokens])
    writer.add_token_types([kind for _, kind in tokens])
    writer.add_chat_template(TEMPLATE)

    # All embeddings are positive and outweigh the layer, so the only output row that isn't zero always wins.
    random = np.random.default_rng(0)
    output = np.zeros((len(tokens), WIDTH))
    output[len(special) + ord("a")] = 1
    tensors = {"token_embd": random.uniform(1, 2, output.shape), "output": output}
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        tensors[name] = np.ones(WIDTH)
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        tensors[f"blk.0.{name}"] = random.normal(0, 0.01, (WIDTH, WIDTH))
    for name, values in tensors.items():
        writer.add_tensor(f"{name}.weight", values.astype(np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


class LlamaServer(Process):
    """`llama-server` on one thread. Each of its slots caches one conversation."""

    def __init__(self, model: Path, slots: int) -> None:
        self._port = Port()
        self.url = f"http://{self._port}"
        options = f"--alias {MODEL} --port {self._port.number} --threads 1 --parallel {slots} --ctx-size {slots * CONTEXT_TOKENS}"
        command = [tool("llama-server"), "--model", str(model), *options.split()]
        super().__init__(f"llama-{self._port.number}", command, model.parent)

    def is_ready(self) -> bool:
        if self._process.poll() is not None:
            raise NotStarted(f"{self.name} has ended: {self.text()[-600:]}")
        try:
            return client.get(f"{self.url}/health").status == 200
        except ConnectionError:
            return False

    def stop(self) -> None:
        super().stop()
        self._port.release()
