"""Scripts that validate after each epoch and save the best, at sites with unequal data."""

from dataclasses import replace
from functools import partial

from torch.nn.functional import mse_loss
from torch.optim import LBFGS, SGD, Adam, AdamW

from benchmarks.workloads import models, recipe, sites
from benchmarks.workloads.member import Start
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.study import one_site, restart
from benchmarks.workloads.workload import Workload

CNN = Recipe(
    model=models.cnn,
    optimizer=partial(AdamW, lr=3e-3, fused=True),
    schedule=recipe.briefly_warm_cosine,
)
MLP = Recipe(model=models.mlp, optimizer=partial(Adam, lr=1e-3, fused=True))
RESNET = Recipe(
    model=models.resnet,
    optimizer=partial(SGD, lr=0.05, momentum=0.9, weight_decay=5e-4, fused=True),
    schedule=recipe.briefly_warm_cosine,
)
PRETRAINED = Recipe(
    model=models.PretrainedResNet,
    optimizer=partial(AdamW, lr=1e-3, fused=True),
    schedule=recipe.briefly_warm_cosine,
    epochs=5,
    batch_size=16,
)

_workload = partial(Workload, script="best_epoch", sites=sites.skewed_images)

WORKLOADS = {
    "cnn": _workload(title="a CNN, label skew, AdamW", recipe=CNN),
    "similar": _workload(title="`cnn` with IID data", recipe=CNN, sites=sites.similar_images),
    "early-stop": _workload(
        title="`cnn`, but one site stops halfway",
        recipe=CNN,
        story=one_site(Start(stop_at=0.5), site=1),
    ),
    "restart": _workload(
        title="`cnn`, but one site is killed at 55% and repeats its steps",
        recipe=CNN,
        story=restart(at=0.55),
    ),
    "resnet": _workload(title="a ResNet with BatchNorm, label skew, SGD", recipe=RESNET, minutes=2),
    "resnet-constant": _workload(
        title="`resnet` at a constant rate",
        recipe=replace(RESNET, schedule=recipe.constant),
        seeds=[1],
        minutes=2,
    ),
    "resnet-similar": _workload(
        title="`resnet` with IID data",
        recipe=RESNET,
        sites=sites.similar_images,
        seeds=[1],
        minutes=2,
    ),
    "disjoint": _workload(
        title="an MLP, disjoint classes, sizes 1:4:16, Adam",
        recipe=replace(MLP, epochs=5),
        sites=sites.disjoint_classes,
        step_s=0.03,
    ),
    "odd-member": _workload(
        title="an MLP, one of five sites with classes of its own",
        recipe=replace(MLP, epochs=10),
        sites=sites.one_odd_member,
    ),
    "forecast": _workload(
        title="an LSTM, one season of bicycle rentals per site (R²)",
        recipe=Recipe(
            model=models.Forecaster,
            optimizer=partial(Adam, lr=5e-3, fused=True),
            schedule=partial(recipe.stepwise, factor=0.3, periods=2.5),
            criterion=mse_loss,
            metric=recipe.r_squared,
        ),
        sites=sites.rentals_by_season,
    ),
    "few-steps": _workload(
        title="twelve full-batch steps of L-BFGS, IID rentals (R²)",
        recipe=Recipe(
            model=models.regressor,
            optimizer=partial(LBFGS, max_iter=10, line_search_fn="strong_wolfe"),
            epochs=12,
            epoch_steps=1,
            criterion=mse_loss,
            metric=recipe.r_squared,
        ),
        sites=sites.shuffled_rentals,
        step_s=1.0,
    ),
    "unet": _workload(
        title="a U-Net with BatchNorm, four different scanners (Dice)",
        recipe=Recipe(
            model=models.UNet,
            optimizer=partial(Adam, lr=2e-3, fused=True),
            schedule=recipe.polynomial,
            batch_size=8,
            metric=recipe.mean_dice,
        ),
        sites=sites.four_scanners,
        minutes=2,
    ),
    "pretrained": _workload(
        title="three blocks of an ImageNet ResNet-18, label skew",
        recipe=PRETRAINED,
        sites=sites.skewed_photos,
        step_s=0.14,
        minutes=3,
    ),
    "minilm": _workload(
        title="two layers of MiniLM, film reviews that are 81%, 19% and 10% positive",
        recipe=Recipe(
            model=models.ReviewClassifier,
            optimizer=partial(AdamW, lr=2e-4, weight_decay=0.0, fused=True),
            schedule=recipe.linear,
            epochs=3,
            batch_size=8,
        ),
        sites=sites.skewed_reviews,
        step_s=0.2,
        minutes=5,
    ),
    "lightning": Workload(
        title="an MLP in Lightning, with early stopping; real processes",
        script="lightning_module",
        recipe=Recipe(
            model=models.mlp,
            optimizer=partial(Adam, lr=3e-3, fused=True),
            epochs=20,
            batch_size=64,
            monitors_loss=True,
            patience=3,
        ),
        sites=partial(sites.with_validation, source=sites.skewed_images),
        minutes=1.2,
    ),
    "trainer": Workload(
        title="a ViT in Hugging Face's `Trainer`; real processes",
        script="hf_trainer",
        # The schedule and the clipping are the defaults of the `Trainer`.
        recipe=Recipe(
            model=models.vision_transformer,
            optimizer=partial(AdamW, lr=3e-3, weight_decay=0.0, fused=True),
            schedule=recipe.linear,
            epochs=6,
            clip_norm=1.0,
            monitors_loss=True,
        ),
        sites=partial(sites.with_validation, source=sites.skewed_images),
        minutes=1.5,
    ),
}
