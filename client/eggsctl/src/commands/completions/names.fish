
# Names in the cluster: `eggsctl complete` knows what fits at the cursor. All else is completed by the words of the program.
function __fish_eggsctl_ask
    command -q eggsctl
    and set -g __fish_eggsctl_names (eggsctl complete -- (commandline -cp | string collect) 2>/dev/null </dev/null)
end

function __fish_eggsctl_names
    test "$__fish_eggsctl_names[1]" = files
    and __fish_complete_path (commandline -ct)
    printf '%s\n' $__fish_eggsctl_names[2..]
end

complete -c eggsctl -n __fish_eggsctl_ask -f -a '(__fish_eggsctl_names)'
complete -c eggsctl -n __fish_eggsctl_ask -l from -l to -l host -l at -l since -l until -l before -l newer -l older -l older-than -l root -r -f -a '(__fish_eggsctl_names)'
