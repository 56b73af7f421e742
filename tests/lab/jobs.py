"""A job for `nefia queue work` that runs until a test lets it end."""

JOB = """
trap '' TERM
exec 9>>"$0/lock"
flock --nonblock 9 || touch "$0/overlap"
echo "$NEFIA_NODE_ID" >>"$0/$NEFIA_TASK_ID.begun"
until [ -e "$0/$NEFIA_TASK_ID.go" ]; do sleep 0.1; done
"""
"""It ignores SIGTERM, and so takes the longest to interrupt. Its lock shows a second copy."""
