"""Fine-tune the adapter on the chapter of Python's documentation that this site is named after."""

import os
import random
from pydoc_data.topics import topics

from peft import AutoPeftModelForCausalLM
from transformers import AutoTokenizer, Trainer, TrainingArguments

from gradsharding.training import federate

TOKENS = 64
PASSAGES = 40
HELD_OUT = 4

site = os.environ["GRADSHARDING_SITE"]
model = AutoPeftModelForCausalLM.from_pretrained("initial", is_trainable=True)
tokenizer = AutoTokenizer.from_pretrained(model.name_or_path)

text = " ".join(topics[site].split())
tokens = tokenizer.encode(text, truncation=True, max_length=PASSAGES * TOKENS, return_tensors="pt")
passages = [{"input_ids": row, "labels": row} for row in tokens.view(PASSAGES, TOKENS)]
random.Random(0).shuffle(passages)

args = TrainingArguments(
    f"checkpoints/{site}",
    per_device_train_batch_size=2,
    learning_rate=2e-3,
    lr_scheduler_type="constant",
    save_strategy="no",
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=passages[HELD_OUT:], eval_dataset=passages[:HELD_OUT])
federate(trainer, steps=3)
trainer.train()
