"""The pattern of secrets that must stay out of stderr and the audit log."""

# Credentials, codes, webhook secrets, private keys and passwords. The captured prefix of a match is not masked.
SENSITIVE = (
    r"(ps_[0-9a-f]{32}_|\bps[efl]_|ps[efl]_(?=[\w-]{43})|whsec_)[\w+/=-]{20,}"
    r"|(BEGIN PRIVATE KEY-----)(?:[\w\s+/=]|\\n)+"
    r"""|((?i:password) ?= ?)(?:'[^'"]*'|[^\s"\\]+)|(:/+[^\s:/]*:)[^\s"]{1,256}(?=@)"""
)
