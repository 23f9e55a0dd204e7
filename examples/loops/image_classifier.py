"""Fine-tune a pretrained network together, on images in one subdirectory per class.

    pip install transformers pillow
    python examples/loops/image_classifier.py leaves/                        # prints an invitation
    python examples/loops/image_classifier.py our-leaves/ --join INVITATION  # on a second machine

The first member's subdirectories are the classes. It adds an empty subdirectory for each class that
only other members have. Anyone with an invitation can read these names.

The model may confuse similar classes that no member has together, so test it on all classes.
`leaves-model/model/` is the best epoch, as a standard transformers model. Don't share
`leaves-model/node/`, which holds your keys.
"""

import argparse
from pathlib import Path

import torch
from PIL import Image, ImageOps
from torch.utils.data import DataLoader
from transformers import AutoImageProcessor, AutoModelForImageClassification

import p2pnode

SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".bmp", ".tif", ".tiff")
BATCH_SIZE = 16
HOLD_OUT_EVERY = 5

parser = argparse.ArgumentParser()
parser.add_argument("images", type=Path, help="a directory with one subdirectory per class")
parser.add_argument("--join", metavar="INVITATION")
parser.add_argument("--members", type=int, default=2, help="the number of sites")
parser.add_argument("--model", default="microsoft/resnet-18", help="on the Hub, or a directory")
parser.add_argument("--size", type=int, default=224, help="the network's input size, in pixels")
parser.add_argument("--epochs", type=int, default=10, help="the same on all members")
parser.add_argument("--learning-rate", type=float, default=1e-4)
parser.add_argument("--out", type=Path, help="default: the directory's name + -model")
args = parser.parse_args()
out = args.out or Path(f"{args.images.resolve().name}-model")
node = {"swarm": "images", "invitation": args.join, "data_dir": out / "node"}

paths = sorted(path for path in args.images.glob("*/*") if path.suffix.lower() in SUFFIXES)
if len(paths) < HOLD_OUT_EVERY:
    parser.error(f"expected at least {HOLD_OUT_EVERY} images like {args.images}/CLASS/1.jpg")
own_classes = sorted(path.name for path in args.images.glob("[!.]*/"))
classes = p2pnode.swarm_metadata(**node, default={"classes": own_classes})["classes"]
if unknown := {path.parent.name for path in paths} - set(classes):
    parser.error(f"rename or remove {sorted(unknown)}; the swarm's classes are {classes}")
validation = paths[::HOLD_OUT_EVERY]
training = [path for index, path in enumerate(paths) if index % HOLD_OUT_EVERY]

device = torch.accelerator.current_accelerator(check_available=True) or "cpu"
processor = AutoImageProcessor.from_pretrained(args.model, do_resize=False, do_center_crop=False)
model = AutoModelForImageClassification.from_pretrained(
    args.model, id2label=dict(enumerate(classes)), ignore_mismatched_sizes=True
).to(device)
# In evaluation mode, BatchNorm keeps its pretrained statistics, which all members have in common.
model.eval()
optimizer = torch.optim.AdamW(model.parameters(), args.learning_rate)


def read_image(path: Path) -> Image.Image:
    with Image.open(path) as image:
        return ImageOps.fit(ImageOps.exif_transpose(image).convert("RGB"), (args.size, args.size))


def read_batch(files: list[Path]) -> tuple[torch.Tensor, torch.Tensor]:
    pixels = processor([read_image(path) for path in files], return_tensors="pt").pixel_values
    labels = torch.tensor([classes.index(path.parent.name) for path in files])
    return pixels.to(device), labels.to(device)


@torch.no_grad()
def validate() -> float:
    correct = 0
    for pixels, labels in DataLoader(validation, BATCH_SIZE, collate_fn=read_batch):
        correct += int((model(pixels).logits.argmax(1) == labels).sum())
    return correct / len(validation)


loader = DataLoader(training, BATCH_SIZE, shuffle=True, collate_fn=read_batch)
steps = args.epochs * len(loader)
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=steps)
with p2pnode.join(
    model,
    **node,
    steps=steps,
    min_members=args.members,
    samples=len(training),
    metadata={"classes": classes, "size": args.size, "epochs": args.epochs},
) as swarm:
    kept = swarm.run.directory / "best-score.pt"  # A restart finds it, and a new run does not.
    best = torch.load(kept) if kept.exists() else -1.0
    for epoch in range(args.epochs):
        for pixels, labels in swarm.epoch(loader):
            loss = model(pixels, labels=labels).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            swarm.step(loss)

        # Until the next epoch, the model holds the shared weights.
        accuracy = swarm.mean(validate(), weight=len(validation))
        print(f"epoch {epoch + 1}: {accuracy:.1%} of all members' held-out images", flush=True)
        if accuracy > best:
            best = accuracy
            model.save_pretrained(out / "model")
            processor.save_pretrained(out / "model")
            torch.save(best, kept)

print(f"wrote {out / 'model'}, with an accuracy of {best:.1%}")
