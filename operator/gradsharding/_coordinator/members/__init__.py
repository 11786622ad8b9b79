"""Keep the access documents through which the members of a series get presigned URLs.

``grants`` selects a member's objects, ``signing`` signs them, ``documents`` stores the result, and
``keeper`` decides when to issue, renew and revoke. ``delivery`` prepares an invitation for a Secret.
``update_urls`` presigns uploads, for these documents and for URL files.
"""
