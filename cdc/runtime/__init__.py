"""What a running relay knows about itself: its state, fallbacks, totals and metrics."""
