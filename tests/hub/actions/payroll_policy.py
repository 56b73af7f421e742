"""An access policy that lets finance reach the payroll, and other staff the rest of the office."""

POLICY = {
    "default": "none",
    "names": {"office": ["10.99.0.0/24"], "payroll": ["10.99.0.20/32"]},
    "includes": {"finance": ["staff"]},
    "rules": [
        {"group": "finance", "to": "payroll", "ports": "443/tcp"},
        {"group": "staff", "to": "office", "excluded": ["payroll"]},
    ],
    "expectations": [
        {"group": "finance", "to": "payroll", "reaches": True},
        {"group": "staff", "to": "payroll", "reaches": False},
    ],
}
