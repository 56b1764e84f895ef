"""`certmesh completion`: print a shell completion script."""

import click

from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session

_BASH = """\
_certmesh_completion() {
    local line=${COMP_LINE:0:COMP_POINT} type value summary
    local word=${line##* }
    COMPREPLY=()
    # bash splits its words at each "=", so pass the line as fish does.
    while IFS=$',\\t' read -r type value summary; do
        [[ $type == plain && $word != [^-]*=* ]] && COMPREPLY+=("$value")
    done < <(COMP_WORDS=$line COMP_CWORD=$word _CERTMESH_COMPLETE=fish_complete \\
        "${1/#\\~/$HOME}" 2>/dev/null)
    [[ ${COMPREPLY[0]-} == *= ]] && compopt -o nospace
    return 0
}

complete -o default -o nosort -F _certmesh_completion certmesh
"""
_ZSH = """\
#compdef certmesh

_certmesh_completion() {
    local type name summary
    local -a reply names keys
    reply=("${(@f)$(COMP_WORDS="${words[*]}" COMP_CWORD=$((CURRENT - 1)) \\
        _CERTMESH_COMPLETE=zsh_complete certmesh 2>/dev/null)}")
    for type name summary in "${reply[@]}"; do
        [[ $type == plain ]] || continue
        if [[ $name == *= ]]; then
            keys+=("$name")
        elif [[ $summary == _ ]]; then
            names+=("${name//:/\\\\:}")
        else
            names+=("$name:$summary")
        fi
    done
    [[ $PREFIX == -*=* ]] && compset -P 1 '*='
    _describe -V argument names -- keys -S '' || _files
}

# Autoloaded, this file is the body of _certmesh, and runs at every Tab. Sourced, it runs once.
if [[ $funcstack[1] == _certmesh && -n $CURRENT ]]; then
    _certmesh_completion "$@"
else
    compdef _certmesh_completion certmesh
fi
"""
_FISH = """\
function _certmesh_completion
    set -l word (commandline -ct)
    set -l line (commandline -cp)
    set -l option (string match -r -- '^-[^=]*=' "$word")
    env _CERTMESH_COMPLETE=fish_complete COMP_WORDS="$line" COMP_CWORD="$word" \\
        certmesh 2>/dev/null | string replace -rf '^plain,' -- "$option"
    or __fish_complete_path "$word"
end

complete --no-files --command certmesh --arguments '(_certmesh_completion)'
"""
SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}
"""The scripts, which speak click's protocol.

Unlike click's own, they offer file names if certmesh offers nothing, because many arguments are
files that click knows only as strings. They also add no space after `KEY=`.
"""
INSTALL_PATHS = {
    "bash": "~/.local/share/bash-completion/completions/certmesh",
    "zsh": "_certmesh in a directory on $fpath",
    "fish": "~/.config/fish/completions/certmesh.fish",
}


@click.command(cls=CommandWithGlobalOptions)
@click.argument("shell", type=click.Choice(list(INSTALL_PATHS)))
@pass_session
def completion(ctx: CLIContext, *, shell: str) -> None:
    """Print a shell completion script.

    The .deb and the .rpm install these scripts. Otherwise, save one where your shell looks for
    completions. The usual location is printed to stderr.
    """
    script = SCRIPTS[shell]
    if ctx.json:
        ctx.screen.print_json("completion", {"shell": shell, "script": script})
        return
    ctx.screen.print_multiline(script)
    ctx.screen.print_note(f"usual location: {INSTALL_PATHS[shell]}")
