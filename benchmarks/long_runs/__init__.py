"""Plans of 300 to 10,000 steps on slow links, in virtual time."""
