# Edits a page that others edit too, without losing a change.
#
#     python wiki_page.py
#
# If it is killed in the middle, nothing is stored, and no one has had to wait. If two people save,
# the second one gets an error, and can read the page again.

import sys

import tenure

page = tenure.get("wiki/home")
text, revision = (page.text, page.revision) if page else ("Welcome.", 0)
addition = input(f"{text}\nWhat do you add? ")
try:
    tenure.put("wiki/home", f"{text} {addition}", if_revision=revision)
except tenure.ConflictError:
    sys.exit("Someone else has saved another version. Read it, and repeat your change.")
