"""Write `small-gpt2/`, the base model of docs/tutorials/language-model.md.

It is the first of distilgpt2's six blocks, with the 6,000 most frequent tokens. It can't hold a
conversation, but it learns facts within minutes on a CPU.
"""

import json
from pathlib import Path

from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Tokenizer, logging

SOURCE = "distilbert/distilgpt2"
TOKENS = 6000
BYTE_TOKENS = 256  # Every further token is the result of one merge.


def write_small_model(directory: Path) -> None:
    """Download distilgpt2, and write the reduced model and its tokenizer."""
    tokenizer = AutoTokenizer.from_pretrained(SOURCE)
    all_merges = json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]
    merges = [tuple(pair) for pair in all_merges[: TOKENS - BYTE_TOKENS]]
    vocabulary = {word: index for word, index in tokenizer.get_vocab().items() if index < TOKENS}
    vocabulary[tokenizer.eos_token] = TOKENS
    GPT2Tokenizer(vocab=vocabulary, merges=merges).save_pretrained(directory)

    model = AutoModelForCausalLM.from_pretrained(SOURCE, n_layer=1)
    embeddings = model.transformer.wte.weight.data
    embeddings[TOKENS] = embeddings[tokenizer.eos_token_id]
    model.resize_token_embeddings(TOKENS + 1)
    for config in (model.config, model.generation_config):
        config.bos_token_id = TOKENS
        config.eos_token_id = TOKENS
    model.save_pretrained(directory)


if __name__ == "__main__":
    logging.set_verbosity_error()  # Otherwise transformers lists the five unused blocks.
    write_small_model(Path("small-gpt2"))
    print("wrote small-gpt2/")
