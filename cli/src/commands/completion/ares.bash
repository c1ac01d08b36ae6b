# Has bash (4 or later) complete the words of ares.
_ares() {
  local rest=${COMP_LINE:0:COMP_POINT} word begun at
  local -a words=() found=()
  # Bash also parts words at = and :, so those that no blank parts are put together again.
  for ((at = 0; at <= COMP_CWORD; at++)); do
    begun=${rest#"${rest%%[![:space:]]*}"}
    word=${COMP_WORDS[at]}
    if ((at == COMP_CWORD)); then word=$begun; fi
    if ((at > 0)) && [[ -n $rest && $begun == "$rest" ]]; then words[-1]+=$word; else words+=("$word"); fi
    rest=${begun#"$word"}
  done
  COMPREPLY=()
  mapfile -t found < <("$1" complete -- "${words[@]:1}" 2>/dev/null)
  case ${found[0]-} in
    :files) compopt -o default ;;
    :directories) compopt -o dirnames ;;
    :command)
      for ((at = 1; at < COMP_CWORD; at++)); do
        if [[ ${COMP_WORDS[at]} == -- ]]; then break; fi
      done
      if declare -F _comp_command_offset >/dev/null; then
        _comp_command_offset $((at + 1))
      elif declare -F _command_offset >/dev/null; then
        _command_offset $((at + 1))
      elif ((at + 1 == COMP_CWORD)) && [[ $2 != */* ]]; then
        mapfile -t COMPREPLY < <(compgen -c -- "$2")
      else
        compopt -o default
      fi
      ;;
    *)
      # What stands before the part that bash replaces.
      begun=${words[-1]%"$2"}
      for word in "${found[@]}"; do
        word=${word%%$'\t'*}
        COMPREPLY+=("${word#"$begun"}")
      done
      ;;
  esac
}
complete -F _ares ares
