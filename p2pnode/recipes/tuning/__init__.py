"""`p2pnode tune`: fine-tune one LoRA adapter of a language model across a swarm.

The training itself is done by trl, peft and datasets.
"""
