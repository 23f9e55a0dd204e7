"""A seeded campaign of slow links, outages, late joins and pauses, with real learners."""
