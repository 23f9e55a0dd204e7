"""A broken attack would look like privacy, so the attacks must succeed on unprotected updates."""

from benchmarks.privacy import attacks, recording


def test_published_updates_reveal_the_only_image_of_a_member() -> None:
    pixels, labels = recording.victim_images(1, seed=1)
    other_pixels, _ = attacks.known_images()

    run = recording.record_pair(images=1, private=None, steps=20, seed=1)

    assert min(attacks.reconstruct(run, pixels).values()) > 90
    assert max(attacks.reconstruct(run, other_pixels).values()) < 70
    assert attacks.infer_membership(run, (pixels, labels))["alignment, all"] > 90
    assert attacks.infer_classes(run)["bias, all"] == 100
