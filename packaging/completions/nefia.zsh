#compdef nefia

_nefia_completion() {
    local -a completions
    local -a completions_with_descriptions
    local -a response
    (( ! $+commands[nefia] )) && return 1

    response=("${(@f)$(env COMP_WORDS="${words[*]}" COMP_CWORD=$((CURRENT-1)) _NEFIA_COMPLETE=zsh_complete nefia)}")

    for type key descr in ${response}; do
        if [[ "$type" == "plain" ]]; then
            if [[ "$descr" == "_" ]]; then
                completions+=("$key")
            else
                completions_with_descriptions+=("$key":"$descr")
            fi
        elif [[ "$type" == "dir" ]]; then
            _path_files -/
        elif [[ "$type" == "file" ]]; then
            _path_files -f
        fi
    done

    if [ -n "$completions_with_descriptions" ]; then
        _describe -V unsorted completions_with_descriptions -U
    fi

    if [ -n "$completions" ]; then
        compadd -U -V unsorted -a completions
    fi
}

if [[ $funcstack[1] == _nefia ]]; then
    # autoload from fpath, call function directly
    _nefia_completion "$@"
else
    # eval/source/. command, register function for later
    compdef _nefia_completion nefia
fi

