"""A pretrained model that ranks answers to questions, each site's data, and the gradient."""

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
# A question, a passage, and whether the passage answers it.
SITES = {
    "clinic": [
        ("When can I visit?", "The wards are open from two until six.", 1.0),
        ("When can I visit?", "You can visit our website for a map.", 0.0),
        ("May I eat before the test?", "Please arrive with an empty stomach.", 1.0),
    ],
    "bank": [
        ("How do I block my card?", "Call the hotline, which never closes.", 1.0),
        ("How do I block my card?", "Your new card arrives within a week.", 0.0),
    ],
    "library": [
        ("How long can I keep a book?", "Loans end after four weeks.", 1.0),
    ],
}

tokenizer = AutoTokenizer.from_pretrained(MODEL)
model = AutoModelForSequenceClassification.from_pretrained(MODEL)
model.eval()  # with dropout, no two gradients would be comparable


def gradient(examples: list[tuple[str, str, float]]) -> dict[str, torch.Tensor]:
    """Return the gradient of the mean loss, by parameter name."""
    questions, passages, labels = map(list, zip(*examples, strict=True))
    batch = tokenizer(questions, passages, padding=True, return_tensors="pt")
    scores = model(**batch).logits[:, 0]
    loss = torch.nn.functional.binary_cross_entropy_with_logits(scores, torch.tensor(labels))
    model.zero_grad()
    loss.backward()
    return {name: parameter.grad for name, parameter in model.named_parameters()}
