"""Fine-tunes one LoRA adapter of a language model with friends, for `p2pnode tune`. trl, peft and
datasets do the training.
"""
