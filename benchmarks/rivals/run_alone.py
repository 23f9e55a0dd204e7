"""One member without peers. A moving average of its weights removes a constant rate's noise."""

from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from benchmarks.rivals.member import Member
from benchmarks.rivals.settings import STEPS

DECAY = 0.98


def main() -> None:
    member = Member()
    average = AveragedModel(member.model, multi_avg_fn=get_ema_multi_avg_fn(DECAY))
    is_averaging = member.run.variant == "moving-average"
    for _ in range(STEPS):
        member.step()
        if is_averaging:
            average.update_parameters(member.model)
        member.submit_if_due(average if is_averaging else None)


if __name__ == "__main__":
    main()
