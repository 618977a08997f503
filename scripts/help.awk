# Prints `make help` from the makefiles. A line "##@ TEXT" begins a group. A target is listed if
# "## TEXT" ends its line, or if such lines stand above it.
function add(line) { text = text (text == "" ? "" : sprintf("\n%18s", "")) line }

/^##@ / { printf "%s%s\n", (groups++ ? "\n" : ""), substr($0, 5) }
/^## / { add(substr($0, 4)) }
/^[a-z0-9-]+:/ {
  if (at = index($0, " ## ")) add(substr($0, at + 4))
  if (text != "") printf "  %-15s %s\n", substr($0, 1, index($0, ":") - 1), text
  text = ""
}
