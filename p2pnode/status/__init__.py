"""What a node reports about itself: plain records, and the alerts that are derived from them."""
