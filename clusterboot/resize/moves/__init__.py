"""How do slots move with their keys? By the servers' atomic migration jobs, or by copying."""
