"""What the people at the sites do: they start scripts, wait, and suffer power cuts."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, MutableSequence, Sequence

from benchmarks.workloads.machines import Machine, Script
from benchmarks.workloads.member import Start

USUAL_START = Start()
POLL_S = 0.05
WAIT_S_MAX = 1800.0  # Only against hangs.


class ScriptFailed(Exception):
    """A script has failed or hangs. The message holds what all sites have printed."""


class Study:
    """The machines of one swarm, in virtual or real time. Each wait may raise `ScriptFailed`.

    Args:
        machines: Of the sites, with the creator first.
        make_script: Takes a site's index and its `Start`.
        progress: See `Member`.

    Attributes:
        sites: The indices of all sites.
    """

    def __init__(
        self,
        machines: Sequence[Machine],
        make_script: Callable[[int, Start], Script],
        progress: MutableSequence[float],
    ) -> None:
        self.sites = range(len(machines))
        self.machines = machines
        self._make_script = make_script
        self._progress = progress

    async def start(self, sites: Iterable[int], start: Start = USUAL_START) -> None:
        """Start the scripts of some sites. The first call must begin with site 0."""
        for site in sites:
            self._progress[site] = 0.0
            self.machines[site].start(self._make_script(site, start))
            await self.until(self.machines[site].has_invitation)

    async def reaches(self, site: int, fraction: float) -> None:
        """Wait until a plain loop has reached a fraction of its plan."""
        await self.until(lambda: self._progress[site] >= fraction)

    async def kill(self, site: int, *, at: float = 0.0) -> None:
        """Cut a site's power once it has reached a fraction of its plan."""
        await self.reaches(site, at)
        self.machines[site].kill()

    async def ended(self, sites: Sequence[int]) -> None:
        """Wait until the scripts of some sites have ended."""
        await self.until(lambda: not any(self.machines[site].is_running for site in sites))

    async def until(self, is_done: Callable[[], object]) -> None:
        """Wait for a condition."""
        now = asyncio.get_running_loop().time
        deadline = now() + WAIT_S_MAX
        while True:
            was_done = is_done()  # First, because a script that has just ended may have failed.
            for machine in self.machines:
                if machine.failure:
                    raise self._error(f"{machine.name} has failed: {machine.failure}")
            if was_done:
                return
            if now() > deadline:
                raise self._error(f"a wait has taken more than {WAIT_S_MAX:.0f} s")
            await asyncio.sleep(POLL_S)

    @property
    def printed(self) -> list[str]:
        """The lines of all sites, each after its name."""
        return [f"{machine.name}: {line}" for machine in self.machines for line in machine.printed]

    def _error(self, problem: str) -> ScriptFailed:
        return ScriptFailed("\n".join([problem, *self.printed]))


# Starts all scripts, and causes the faults. Afterward, the launcher waits for those that still run.
Story = Callable[[Study], Awaitable[None]]


async def calm(study: Study) -> None:
    """All sites start at once, and nothing goes wrong."""
    await study.start(study.sites)


def one_site(start: Start, *, site: int = -1) -> Story:
    """Return a story in which all sites start at once, and one of them differs."""

    async def story(study: Study) -> None:
        for index in study.sites:
            await study.start([index], start if index == study.sites[site] else USUAL_START)

    return story


def restart(*, at: float, down_s: float = 0.0, start: Start = USUAL_START) -> Story:
    """Return a story in which the last site is killed, and starts again `down_s` seconds later."""

    async def story(study: Study) -> None:
        await calm(study)
        await study.kill(study.sites[-1], at=at)
        await asyncio.sleep(down_s)
        await study.start(study.sites[-1:], start)

    return story
